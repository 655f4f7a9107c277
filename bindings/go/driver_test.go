package fairlock_test

// One test for each duty under "The driver's contract" in core/session/README.md.

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestRepliesPrecedeTimeoutsAfterPause(t *testing.T) {
	t.Parallel()
	const wait = 200 * time.Millisecond
	// An acquire times out this long after its wait if it has no reply.
	const replyGrace = time.Second

	for _, config := range []fairlock.Config{{}, {DialContext: dialWrapped}} {
		server := newMock(t)
		config.Servers = server.addr
		client := newClient(t, config)
		mustSucceed(client.Connect(t.Context()))

		acquired := background(func() error {
			_, err := client.Acquire(t.Context(), "k", fairlock.Wait(wait))
			return err
		})
		request := receive(t, server.requests)

		client.Pause(func() {
			// The timer gets in line for the session before the reader does.
			time.Sleep(wait + replyGrace + 300*time.Millisecond)
			request.grant()
			time.Sleep(50 * time.Millisecond) // Let the grant reach the client's socket.
		})
		wantError(t, receive(t, acquired), nil)
	}
}

// A wrappedConn hides the socket, as a proxy's connection does.
type wrappedConn struct{ net.Conn }

func dialWrapped(_ context.Context, network, address string) (net.Conn, error) {
	socket, err := net.Dial(network, address)
	return wrappedConn{socket}, err
}

// whileBusy calls f while every goroutine that becomes runnable waits for a second or more.
func whileBusy(f func()) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var done atomic.Bool
	defer done.Store(true)
	// On one processor, each of these runs for a time slice of at least 10 ms.
	for range 150 {
		go func() {
			for !done.Load() {
			}
		}()
	}
	f()
}

// A connection counts as stalled if a ping has no reply for a second. A reply that the process was
// too busy to read must not cause that, or any other warning.
func TestBusyProcessKeepsConnections(t *testing.T) {
	cert := newCertificate(t)
	plain := fairlocktest.Start(t)
	secure := fairlocktest.Start(t, "--tls-cert", cert.file, "--tls-key", cert.keyFile)

	var locks []*fairlock.Lock
	logs := make(recorder, 100)
	for _, config := range []fairlock.Config{
		{Servers: plain.Addr},
		{Servers: secure.Addr, CAFile: cert.file, TLS: &tls.Config{ServerName: "localhost"}},
	} {
		config.Logger = logs.logger(slog.LevelWarn)
		lock := must(newClient(t, config).Acquire(t.Context(), "k", fairlock.Lease(time.Hour)))
		defer lock.Release(t.Context())
		locks = append(locks, lock)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	whileBusy(func() {
		for _, lock := range locks {
			wantError(t, lock.Renew(ctx), nil)
		}
	})

	for _, lock := range locks {
		// Another round trip lets the logger catch up.
		wantError(t, lock.Renew(ctx), nil)
	}
	if len(logs) > 0 {
		t.Fatal(<-logs)
	}
}

// See session.callers. The cost of a long queue at a mutex shows only in timings.
func TestCallersDoNotQueueAtMutex(t *testing.T) {
	const callers = 10
	client := fairlocktest.NewClient(t)
	var group sync.WaitGroup
	defer group.Wait()

	client.Pause(func() {
		for range callers {
			group.Go(func() { client.Connect(t.Context()) })
		}

		// One caller waits for the mutex, and the others wait for the semaphore.
		queued := regexp.MustCompile(`\[chan send]:\n.*\(\*session\)\.enter`)
		buffer := make([]byte, 1<<20)
		eventually(t, func() bool {
			stacks := buffer[:runtime.Stack(buffer, true)]
			return len(queued.FindAll(stacks, -1)) == callers-1
		})
	})
}

func TestLossIsReportedWhileTimeoutsWait(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Second)))

	// Timeouts wait until the connections have been read.
	resume := client.StallReads()
	defer resume()
	receive(t, lock.Context().Done())
}

func TestLeaseEndsDuringSuspend(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	client := newClient(t, fairlock.Config{Servers: server.addr, ConnectTimeout: time.Hour})
	go func() { receive(t, server.requests).grant() }()
	lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Hour)))

	// Let the timers of the call expire. The next one is for an idle ping, so a session that waited
	// for it would notice the suspend too late.
	const idlePingInterval = 5 * time.Second
	const settle = 1200 * time.Millisecond // A call in flight has a ping interval of 1 s.
	const margin = 800 * time.Millisecond
	time.Sleep(settle)
	client.Suspend(time.Hour)

	select {
	case <-lock.Context().Done():
		wantEqual(t, wantError(t, lock.Err(), fairlock.ErrLockLost).Reason, fairlock.LostExpired)
	case <-time.After(idlePingInterval - settle - margin):
		t.Fatal("the session slept through the end of the lease")
	}
}

func TestSuspendClockAddsForwardJumpsOfWallClock(t *testing.T) {
	var clock fairlock.SuspendClock
	const s = time.Second
	for _, reading := range []struct{ monotonic, wall, want time.Duration }{
		// A gap of less than 100 ms between the clocks is not a suspend.
		{monotonic: 1 * s, wall: 1*s + time.Millisecond, want: 1 * s},
		// The system was suspended for 60 s.
		{monotonic: 2 * s, wall: 62*s + time.Millisecond, want: (2 + 60) * s},
		// The wall clock was set back.
		{monotonic: 3 * s, wall: -100 * s, want: (3 + 60) * s},
		// The system was suspended for another 10 s.
		{monotonic: 4 * s, wall: -89 * s, want: (4 + 60 + 10) * s},
	} {
		wantEqual(t, clock.Read(reading.monotonic, reading.wall), reading.want)
	}
}

func addresses(texts ...string) (ips []netip.Addr) {
	for _, text := range texts {
		ips = append(ips, netip.MustParseAddr(text))
	}
	return ips
}

func TestRotatesPastPausedServer(t *testing.T) {
	server := newMock(t)
	_, port, _ := net.SplitHostPort(server.addr)
	// The kernel completes connections that nobody accepts.
	listen(t, "127.0.0.2:"+port)

	fairlock.SetLookup(t, func(context.Context, string) ([]netip.Addr, error) {
		return addresses("127.0.0.2", "127.0.0.1", "::1"), nil
	})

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

			client := newClient(t, fairlock.Config{Servers: "locks.test:" + port})
			mustSucceed(client.Connect(t.Context()))
			server.awaitConnections(t)

			isDown.Store(true)
			server.reconnect(t)
			receive(t, server.hellos)
			wantEqual(t, wasAsked.Load(), true)
		})
	}
}

func TestReloadsSecretFile(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	logs := make(recorder, 100)
	path := writeFile(t, filepath.Join(t.TempDir(), "secret"), "old\n\nolder\n")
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

	// It keeps the last valid contents.
	writeFile(t, old.file, "half a file")
	server.reconnect(t)
	receive(t, server.hellos)
}

func TestWarnsOfTLSMismatchOnly(t *testing.T) {
	t.Parallel()
	trusted := newCertificate(t)
	other := newCertificate(t)
	serve := func(c certificate, auth tls.ClientAuthType) string {
		config := &tls.Config{Certificates: []tls.Certificate{c.Certificate}, ClientAuth: auth}
		return serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), config)).addr
	}

	// A proxy does this while its server is down.
	closing := listen(t, "127.0.0.1:0")
	go func() {
		for conn, err := closing.Accept(); err == nil; conn, err = closing.Accept() {
			conn.Close()
		}
	}()

	for address, level := range map[string]string{
		serve(other, tls.NoClientCert):           "WARN", // an untrusted certificate
		serve(trusted, tls.RequireAnyClientCert): "WARN", // no client certificate
		fairlocktest.Start(t).Addr:               "WARN", // a server without TLS
		closing.Addr().String():                  "DEBUG",
	} {
		logs := make(recorder, 100)
		newClient(t, fairlock.Config{
			Servers: address, CAFile: trusted.file, TLS: &tls.Config{ServerName: "localhost"},
			Logger: logs.logger(slog.LevelDebug), ConnectTimeout: timeout,
		})
		wantText(t, logs.await(t, "connect_failed"), "level="+level)
	}
}

// After an orderly close, a request in the kernel's buffer could arrive long after its retry.
func TestResetsSilentConnection(t *testing.T) {
	t.Parallel()
	listener := listen(t, "127.0.0.1:0")
	newClient(t, fairlock.Config{Servers: listener.Addr().String()})

	// The client gives up on a handshake that gets no reply.
	_, err := io.ReadAll(must(listener.Accept()))
	wantError(t, err, syscall.ECONNRESET)
}

func TestClientIDsDiffer(t *testing.T) {
	t.Parallel()
	id := func() string {
		server := newMock(t)
		newClient(t, fairlock.Config{Servers: server.addr})
		// The ID follows the command and the protocol version.
		return receive(t, server.hellos).fields[2]
	}

	first := id()
	second := id()
	if !strings.HasPrefix(first, "id=") || first == second {
		t.Fatalf("two clients have the ID %q", first)
	}
}

// Processes that are restored from one memory snapshot have the same client ID. With the same tags
// too, they would get the same grant.
func TestIdleClientReseedsTags(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	client := newClient(t, fairlock.Config{Servers: server.addr})
	nextTag := func() int64 {
		done := background(func() error {
			_, err := client.Release(t.Context(), "k", 1)
			return err
		})
		request := receive(t, server.requests)
		request.reply("ok")
		wantError(t, receive(t, done), nil)
		digits := request.tag()[1:] // without the sigil
		return must(strconv.ParseInt(digits, 10, 64))
	}

	// Without reseeding, the second tag would closely follow the first.
	const nearby = 100
	first := nextTag()
	second := nextTag()
	if step := second - first; step > 0 && step < nearby {
		t.Fatalf("the tag advanced by %d", step)
	}
}
