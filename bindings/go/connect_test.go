package fairlock_test

// Tests how a client handles connections and lookups that fail. SetLookup affects every new client,
// so the tests that call it are not parallel.

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func addresses(texts ...string) (ips []netip.Addr) {
	for _, text := range texts {
		ips = append(ips, netip.MustParseAddr(text))
	}
	return ips
}

// A paused server still accepts connections. If every attempt started with its address, the client
// would never reach the others.
func TestRotatesPastPausedServer(t *testing.T) {
	server := newMock(t)
	_, port, _ := net.SplitHostPort(server.addr)
	// This listener stands for the paused server: the kernel completes connections to it.
	listen(t, "127.0.0.2:"+port)

	fairlock.SetLookup(t, func(context.Context, string) ([]netip.Addr, error) {
		// The paused server comes first. Only the addresses of the first family take turns.
		return addresses("127.0.0.2", "127.0.0.1", "::1"), nil
	})

	// An attempt at the paused server lasts for ConnectTimeout, so RetryFor allows many attempts.
	client := newClient(t, fairlock.Config{
		Servers: "locks.test:" + port, ConnectTimeout: time.Second, RetryFor: timeout,
	})
	wantError(t, client.Connect(t.Context()), nil)
}

func TestReconnectsToLastAddressesDuringDNSOutage(t *testing.T) {
	for name, outage := range map[string]func(context.Context){
		"fails": func(context.Context) {},
		"hangs": func(ctx context.Context) { <-ctx.Done() },
	} {
		t.Run(name, func(t *testing.T) {
			server := newMock(t)
			_, port, _ := net.SplitHostPort(server.addr)

			var isDown, wasAsked atomic.Bool
			fairlock.SetLookup(t, func(ctx context.Context, _ string) ([]netip.Addr, error) {
				if !isDown.Load() {
					// The first address refuses the connection.
					return addresses("::1", "127.0.0.1"), nil
				}
				wasAsked.Store(true)
				outage(ctx)
				return nil, errors.New("no name server")
			})

			// The first connections fill the cache.
			client := newClient(t, fairlock.Config{Servers: "locks.test:" + port})
			wantError(t, client.Connect(t.Context()), nil)
			server.awaitConnections(t)

			// During the outage, the client tries a lookup, and then uses the cached addresses.
			isDown.Store(true)
			server.reconnect(t)
			receive(t, server.hellos)
			wantEqual(t, wasAsked.Load(), true)
		})
	}
}

// A TLS mismatch is a configuration error that retrying cannot fix, so it is logged as a warning. A
// handshake that fails because of an outage is not.
func TestWarnsOfTLSMismatchOnly(t *testing.T) {
	t.Parallel()
	trusted := newCertificate(t)
	other := newCertificate(t)
	serve := func(c certificate, auth tls.ClientAuthType) string {
		config := &tls.Config{Certificates: []tls.Certificate{c.Certificate}, ClientAuth: auth}
		listener := tls.NewListener(listen(t, "127.0.0.1:0"), config)
		return serveMock(listener).addr
	}

	// This listener closes every connection, as a proxy does while its server is down.
	closing := listen(t, "127.0.0.1:0")
	go func() {
		for {
			conn, err := closing.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()

	for _, server := range []struct{ address, wantLevel string }{
		// An untrusted certificate.
		{address: serve(other, tls.NoClientCert), wantLevel: "WARN"},
		// A demand for a client certificate, which the client lacks.
		{address: serve(trusted, tls.RequireAnyClientCert), wantLevel: "WARN"},
		// A server without TLS.
		{address: fairlocktest.Start(t).Addr, wantLevel: "WARN"},
		// An outage.
		{address: closing.Addr().String(), wantLevel: "DEBUG"},
	} {
		// The client connects in the background, so it logs the failure without a call.
		logs := newRecorder()
		newClient(t, fairlock.Config{
			Servers:        server.address,
			CAFile:         trusted.file,
			TLS:            &tls.Config{ServerName: "localhost"},
			Logger:         logs.logger(slog.LevelDebug),
			ConnectTimeout: timeout,
		})
		wantText(t, logs.await(t, "connect_failed"), "level="+server.wantLevel)
	}
}

// After an orderly close, a request in the kernel's buffer could arrive long after its retry.
func TestResetsSilentConnection(t *testing.T) {
	t.Parallel()
	listener := listen(t, "127.0.0.1:0")
	newClient(t, fairlock.Config{Servers: listener.Addr().String()})

	// The handshake gets no reply, so the client gives up after the default ConnectTimeout.
	conn := must(listener.Accept())(t)
	_, err := io.ReadAll(conn)
	wantError(t, err, syscall.ECONNRESET)
}
