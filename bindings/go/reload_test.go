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
	logs := make(recorder, 100)
	// The client sends only the first secret of the file.
	path := writeFile(t, filepath.Join(t.TempDir(), "secret"), "old\n\nunused\n")
	newClient(t, fairlock.Config{Servers: server.addr, SecretFile: path, Logger: logs.logger(slog.LevelWarn)})

	// Each step replaces the file, and closes the connections that used its previous contents.
	for _, step := range []struct{ want, next string }{
		{want: "auth=old", next: "new\n"},
		{want: "auth=new", next: "# invalid\n"},
		{want: "auth=new", next: ""}, // The client has kept the last valid secret.
	} {
		server.awaitConnections(t)
		writeFile(t, path, step.next)
		wantText(t, server.reconnect(t), step.want)
	}
	wantText(t, logs.await(t, "reload_failed"), "comments are not supported")
}

func TestReloadsTLSFiles(t *testing.T) {
	t.Parallel()
	old := newCertificate(t)
	current := newCertificate(t)
	config := &tls.Config{Certificates: []tls.Certificate{current.Certificate}}
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), config))
	client := newClient(t, fairlock.Config{
		Servers: server.addr, CAFile: old.file, TLS: &tls.Config{ServerName: "localhost"}, RetryFor: -1,
	})

	// The client does not trust the server until its CA file is replaced.
	_, ok := errors.AsType[*tls.CertificateVerificationError](client.Connect(t.Context()))
	wantEqual(t, ok, true)

	writeFile(t, old.file, current.pem)
	server.awaitConnections(t)

	// If the file becomes invalid, the client reconnects with its last valid contents.
	writeFile(t, old.file, "half a file")
	server.reconnect(t)
	receive(t, server.hellos)
}
