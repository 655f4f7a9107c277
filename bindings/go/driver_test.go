package fairlock_test

// Tests how the session is driven while the process is paused or busy.

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"regexp"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

// After a pause, an acquire can have both an overdue timeout and a grant in its socket. The grant
// must win, whether or not the client can poll the socket directly.
func TestRepliesPrecedeTimeoutsAfterPause(t *testing.T) {
	t.Parallel()
	const wait = 200 * time.Millisecond
	// An acquire times out this long after its wait if it has no reply.
	const replyGrace = time.Second
	// These margins are arbitrary.
	const overdueBy = 300 * time.Millisecond
	const loopbackDelay = 50 * time.Millisecond

	for _, config := range []fairlock.Config{{}, {DialContext: dialWrapped}} {
		server := newMock(t)
		config.Servers = server.addr
		client := newClient(t, config)
		wantError(t, client.Connect(t.Context()), nil)

		acquired := background(func() error {
			_, err := client.Acquire(t.Context(), "k", fairlock.Wait(wait))
			return err
		})
		request := receive(t, server.requests)

		client.Pause(func() {
			// The timer gets in line for the session before the reader does.
			time.Sleep(wait + replyGrace + overdueBy)
			request.grant()
			time.Sleep(loopbackDelay) // Let the grant reach the client's socket.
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
	processors := runtime.GOMAXPROCS(1)
	defer runtime.GOMAXPROCS(processors)

	// On one processor, each spinning goroutine runs for a whole time slice.
	const (
		timeSlice     = 10 * time.Millisecond
		runQueueDelay = 1500 * time.Millisecond
		spinners      = int(runQueueDelay / timeSlice)
	)
	var done atomic.Bool
	defer done.Store(true)
	for range spinners {
		go func() {
			for !done.Load() {
			}
		}()
	}

	f()
}

// In a busy process, timers run on time while the goroutines of the connections wait. Renewals must
// still succeed, and the late reads must cause no warning, such as that of a lost connection.
func TestBusyProcessRenewsWithoutWarnings(t *testing.T) {
	cert := newCertificate(t)
	plain := fairlocktest.Start(t)
	secure := fairlocktest.Start(t, "--tls-cert", cert.file, "--tls-key", cert.keyFile)

	// One client holds a lock over TCP, and another over TLS.
	var locks []*fairlock.Lock
	logs := newRecorder()
	for _, config := range []fairlock.Config{
		{Servers: plain.Addr},
		{Servers: secure.Addr, CAFile: cert.file, TLS: &tls.Config{ServerName: "localhost"}},
	} {
		config.Logger = logs.logger(slog.LevelWarn)
		client := newClient(t, config)
		lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Hour)))(t)
		defer lock.Release(t.Context())
		locks = append(locks, lock)
	}

	// The renewals need several turns of the scheduler, so they get more than the usual timeout.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	whileBusy(func() {
		for _, lock := range locks {
			wantError(t, lock.Renew(ctx), nil)
		}
	})

	// Nothing was logged. Another round trip first lets the logger catch up.
	for _, lock := range locks {
		wantError(t, lock.Renew(ctx), nil)
	}
	if len(logs) > 0 {
		t.Fatal(<-logs)
	}
}

// The timer and the connections must not wait for the mutex behind every caller; see
// session.callers. That delay would show only in timings, so this test inspects the stacks.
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
		const maxDumpBytes = 1 << 20
		buffer := make([]byte, maxDumpBytes)
		eventually(t, func() bool {
			stacks := buffer[:runtime.Stack(buffer, true)]
			return len(queued.FindAll(stacks, -1)) == callers-1
		})
	})
}

func TestExpiryIsReportedWhileReadsStall(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	// An explicit lease is not renewed, so it expires during the stall.
	lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Second)))(t)

	// The session postpones its timeouts until it has read the connections. The expiry must end the
	// lock's context regardless.
	resume := client.StallReads()
	defer resume()
	receive(t, lock.Context().Done())
}
