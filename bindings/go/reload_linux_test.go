package fairlock_test

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"fairlock.example/fairlock"
)

func TestConnectsWhileSecretFileHangs(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	logs := newRecorder()
	path := writeFile(t, filepath.Join(t.TempDir(), "secret"), "old")
	newClient(t, fairlock.Config{
		Servers: server.addr, SecretFile: path, Logger: logs.logger(slog.LevelWarn),
	})
	server.awaitConnections(t)

	// Opening a pipe blocks until it has a writer.
	wantError(t, os.Remove(path), nil)
	wantError(t, syscall.Mkfifo(path, 0o600), nil)
	defer writeFile(t, path, "") // Unblock the client's read at the end.

	// The client reconnects with the secret that it has already read.
	server.reconnect(t)
	wantText(t, receive(t, server.hellos).fields, "auth=old")
	wantText(t, logs.await(t, "reload_failed"), "timed out")
}

// A second read of a pipe returns nothing, whether it is for a reload or for another client.
func TestPipeIsReadOnceWhileOtherFilesReload(t *testing.T) {
	t.Parallel()
	old := newCertificate(t)
	current := newCertificate(t)
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"),
		&tls.Config{Certificates: []tls.Certificate{current.Certificate}}))

	// The key comes from a pipe, as with a shell's process substitution.
	reader, writer, err := os.Pipe()
	wantError(t, err, nil)
	defer reader.Close()
	must(writer.Write(must(os.ReadFile(current.keyFile))(t)))(t)
	writer.Close()

	// Neither client trusts the server yet.
	config := fairlock.Config{
		Servers: server.addr, TLS: &tls.Config{ServerName: "localhost"}, CAFile: old.file,
		CertFile: current.file, KeyFile: fmt.Sprint("/dev/fd/", reader.Fd()),
	}
	const clients = 2
	for range clients {
		newClient(t, config)
	}

	// Once the CA file is replaced, each client opens its connections.
	writeFile(t, old.file, current.pem)
	for range clients * connectionsPerClient {
		receive(t, server.hellos)
	}
}
