package fairlock_test

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"path/filepath"
	"testing"

	"fairlock.example/fairlock"
)

func TestReloadsSecretFile(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	logs := newRecorder()
	// The client sends only the first secret of the file.
	path := writeFile(t, filepath.Join(t.TempDir(), "secret"), "old\n\nunused\n")
	newClient(t, fairlock.Config{
		Servers: server.addr, SecretFile: path, Logger: logs.logger(slog.LevelWarn),
	})

	// Replace the secret. The connections that reconnect closes were opened with the old one.
	server.awaitConnections(t)
	writeFile(t, path, "new\n")
	hello := server.reconnect(t)
	wantText(t, hello, "auth=old")

	// The next connections use the new secret. Make the file invalid before closing them.
	server.awaitConnections(t)
	writeFile(t, path, "# invalid\n")
	hello = server.reconnect(t)
	wantText(t, hello, "auth=new")

	// The client keeps the last valid secret, and logs why.
	hello = server.reconnect(t)
	wantText(t, hello, "auth=new")
	wantText(t, logs.await(t, "reload_failed"), "comments are not supported")
}

func TestCAFileMayHaveByteOrderMark(t *testing.T) {
	t.Parallel()
	certificate := newCertificate(t)
	config := &tls.Config{Certificates: []tls.Certificate{certificate.Certificate}}
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), config))

	writeFile(t, certificate.file, "\uFEFF"+certificate.pem)
	newClient(t, fairlock.Config{
		Servers: server.addr, CAFile: certificate.file, TLS: &tls.Config{ServerName: "localhost"},
	})
	server.awaitConnections(t)
}

func TestReloadsTLSFiles(t *testing.T) {
	t.Parallel()
	old := newCertificate(t)
	current := newCertificate(t)
	config := &tls.Config{Certificates: []tls.Certificate{current.Certificate}}
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), config))
	client := newClient(t, fairlock.Config{
		Servers: server.addr, CAFile: old.file, TLS: &tls.Config{ServerName: "localhost"},
		RetryFor: -1, // Connect fails without retrying.
	})

	// The client does not trust the server until its CA file is replaced.
	err := client.Connect(t.Context())
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); !ok {
		t.Fatalf("got error %v, want a failed certificate verification", err)
	}

	writeFile(t, old.file, current.pem)
	server.awaitConnections(t)

	// If the file becomes invalid, the client reconnects with its last valid contents.
	writeFile(t, old.file, "half a file")
	server.reconnect(t)
	receive(t, server.hellos)
}
