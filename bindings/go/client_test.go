package fairlock_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

// overACentury exceeds every limit on a duration.
const overACentury time.Duration = 1 << 62

func TestInvalidConfig(t *testing.T) {
	for want, config := range map[string]fairlock.Config{
		"invalid server address":                    {Servers: "a:b"},
		"ConnectTimeout must not be negative":       {ConnectTimeout: -1},
		"RetryFor must be at most 1 year":           {RetryFor: overACentury},
		"name must be 1 to 128 bytes":               {Name: strings.Repeat("x", 129)},
		"SecretFile are mutually exclusive":         {Secret: "a", SecretFile: "b"},
		"cannot read secret file":                   {SecretFile: "missing"},
		"go.mod contains no certificate":            {CAFile: "go.mod"},
		"CertFile and KeyFile must be set together": {CertFile: "go.mod"},
		"TLS is set, but fairlock:// is plain":      {Servers: "fairlock://a", TLS: &tls.Config{}},
	} {
		_, err := fairlock.New(config)
		wantText(t, wantError(t, err, fairlock.ErrInvalidArgument), want)
	}
}

func TestInvalidArguments(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx := t.Context()
	acquire := func(options ...fairlock.Option) error { return client.Do(ctx, "k", nothing, options...) }
	// These select the error from the results of a call.
	second := func(_ any, err error) error { return err }
	third := func(_, _ any, err error) error { return err }

	for want, err := range map[string]error{
		"key must be 1 to 512 bytes":          client.Do(ctx, "", nothing),
		"must have 1 to 1024 keys":            client.DoAll(ctx, nil, nothing),
		"the function is nil":                 client.Do(ctx, "k", nil),
		"the lock is nil":                     (*fairlock.Lock)(nil).Release(ctx),
		"Wait must not be negative, got -1s":  acquire(fairlock.Wait(-time.Second)),
		"Lease must be between 1 ms":          acquire(fairlock.Lease(0)),
		"at least 1 s with KeepAlive":         acquire(fairlock.Lease(time.Millisecond), fairlock.KeepAlive()),
		"Limit is out of range, got -1":       acquire(fairlock.Limit(-1)),
		"weight requires limit":               acquire(fairlock.Weight(2)),
		"invalid token 0":                     second(client.Attach(ctx, "k", 0)),
		"value must be at most 512 bytes":     second(client.Election("k").Campaign(ctx, strings.Repeat("x", 513))),
		"limit must be between 1 and 100000":  third(client.Holders(ctx, "k", 0)),
		"Lease must not be negative, got -1n": second(client.Renew(ctx, "k", 1, -1)),
	} {
		wantText(t, wantError(t, err, fairlock.ErrInvalidArgument), want)
	}

	// The options of a failed call do not apply to the next one.
	wantError(t, acquire(fairlock.Option{}), nil)
	// A zero Wait is unset.
	wantError(t, acquire(fairlock.Wait(0), fairlock.Deadline(time.Now())), nil)
}

func TestZeroClientUsesEnvironment(t *testing.T) {
	cert := newCertificate(t)
	secret := writeFile(t, cert.file+".secret", "a-long-enough-secret")
	server := fairlocktest.Start(t, "--tls-cert", cert.file, "--tls-key", cert.keyFile, "--secret-file", secret)
	t.Setenv("FAIRLOCK_SERVERS", "fairlocks://"+server.Addr)
	t.Setenv("FAIRLOCK_CA_FILE", cert.file)
	t.Setenv("FAIRLOCK_SERVER_NAME", "localhost")
	t.Setenv("FAIRLOCK_SECRET_FILE", secret)

	var client fairlock.Client
	defer client.Close()
	wantError(t, client.Do(t.Context(), "k", nothing), nil)

	// The Config takes precedence over the environment.
	err := newClient(t, fairlock.Config{Secret: "wrong"}).Connect(t.Context())
	wantEqual(t, wantError(t, err, fairlock.ErrRefused).Code, "auth")
}

func TestPrintedClientShowsNoSecret(t *testing.T) {
	t.Setenv("API_KEY", "hunter2")
	address := newMock(t).addr

	for _, config := range []fairlock.Config{
		{Servers: address, Secret: "hunter2"},
		{Servers: "fairlock://user:hunter2@" + address},
	} {
		client := newClient(t, config)
		client.Close()
		client.AwaitStop()

		for _, verb := range []string{"%v", "%+v", "%#v", "%s"} {
			// In an unexported field, fmt would bypass a String method.
			for _, value := range []any{client, struct{ client *fairlock.Client }{client}} {
				if strings.Contains(fmt.Sprintf(verb, value), "hunter2") {
					t.Errorf("%s of %T shows the secret", verb, value)
				}
			}
		}
	}
}

func TestPrintedConfigShowsNoSecret(t *testing.T) {
	t.Parallel()
	verbs := []string{"%v", "%+v", "%#v", "%s"}
	identity := &tls.Config{Certificates: []tls.Certificate{{PrivateKey: "hunter2"}}}

	for _, config := range []fairlock.Config{
		{Servers: "lock-a", Secret: "hunter2"},
		{Servers: "fairlock://user:p@hunter2@lock-a"},
		{Servers: "lock-a", TLS: identity},
	} {
		for _, value := range []any{config, &config, struct{ Locks fairlock.Config }{config}} {
			var out strings.Builder
			for _, verb := range verbs {
				fmt.Fprintf(&out, verb+"\n", value)
			}
			slog.New(slog.NewTextHandler(&out, nil)).Info("start", "config", value)
			// The address appears once for each verb, and once in the log record.
			wantEqual(t, strings.Count(out.String(), "lock-a"), len(verbs)+1)

			slog.New(slog.NewJSONHandler(&out, nil)).Info("start", "config", value)
			if strings.Contains(out.String(), "hunter2") {
				t.Errorf("%T shows the secret:\n%s", value, &out)
			}
		}
	}
}

func TestDialFunctionAndTLSConfig(t *testing.T) {
	t.Parallel()
	serverCert := newCertificate(t)
	clientCert := newCertificate(t)
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), &tls.Config{
		Certificates: []tls.Certificate{serverCert.Certificate}, ClientAuth: tls.RequireAnyClientCert,
	}))

	roots := x509.NewCertPool()
	roots.AddCert(serverCert.Leaf)
	config := fairlock.Config{
		Servers: "localhost", TLS: &tls.Config{RootCAs: roots}, RetryFor: -1,
		DialContext: func(_ context.Context, network, address string) (net.Conn, error) {
			// The function receives the unresolved name, with the default port.
			if address != "localhost:7420" {
				return nil, errors.New(address)
			}
			return net.Dial(network, server.addr)
		},
	}

	// The server requires a client certificate.
	wantError(t, newClient(t, config).Connect(t.Context()), fairlock.ErrConnectionFailed)

	config.CertFile = clientCert.file
	config.KeyFile = clientCert.keyFile
	wantError(t, newClient(t, config).Connect(t.Context()), nil)
}

func doWithin(c *fairlock.Client, limit time.Duration, key string, options ...fairlock.Option) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return c.Do(ctx, key, nothing, options...)
}

func TestDeadlineTellsContentionFromOutage(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := newClient(t, fairlock.Config{Servers: server.Addr, RetryFor: time.Hour})
	token := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Hour))).Detach()

	// While the key is held, the deadline ends the call as a timeout, whatever the options.
	for _, option := range []fairlock.Option{{}, fairlock.Wait(time.Hour), fairlock.Deadline(time.Now().Add(time.Hour))} {
		var timeout *fairlock.Error
		// On a busy machine, the server's reply can miss the grace period.
		eventually(t, func() bool {
			err := doWithin(client, 100*time.Millisecond, "k", option)
			timeout = wantError(t, err, context.DeadlineExceeded)
			wantEqual(t, errors.Is(err, fairlock.ErrConnectionFailed), false)
			return errors.Is(err, fairlock.ErrWaitTimeout)
		})
		wantEqual(t, timeout.Key, "k")
		wantEqual(t, timeout.Holder.Token, token)
	}
	awaitWaiters(t, client, "k", 0)

	// During an outage, it ends the call as a connection failure.
	server.Kill()
	err := doWithin(client, time.Second, "k")
	wantError(t, err, context.DeadlineExceeded, fairlock.ErrConnectionFailed)
	wantEqual(t, errors.Is(err, fairlock.ErrWaitTimeout), false)
	_, ok := errors.AsType[*net.OpError](err)
	wantEqual(t, ok, true)

	// So does a cancellation.
	ctx, cancel := context.WithCancel(t.Context())
	waiter := acquireLater(ctx, client, "k")
	eventually(t, func() bool { return client.Tracked() == 1 })
	cancel()
	wantError(t, receive(t, waiter), context.Canceled, fairlock.ErrConnectionFailed)
}

func TestDeadlineWithoutReplyIsNotContention(t *testing.T) {
	t.Parallel()
	client := newClient(t, fairlock.Config{Servers: newMock(t).addr})
	mustSucceed(client.Connect(t.Context()))

	err := doWithin(client, 100*time.Millisecond, "k")
	wantError(t, err, context.DeadlineExceeded)
	wantEqual(t, errors.Is(err, fairlock.ErrWaitTimeout), false)
}

func TestDistantDeadlineChangesNothing(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	wantError(t, doWithin(client, overACentury, "k"), nil)

	must(client.Acquire(t.Context(), "k")).Detach()
	err := doWithin(client, time.Hour, "k", fairlock.Wait(10*time.Millisecond))
	wantError(t, err, fairlock.ErrWaitTimeout)
	wantEqual(t, errors.Is(err, context.DeadlineExceeded), false)
}

func TestConnectTimeoutIsNotTheCallersDeadline(t *testing.T) {
	t.Parallel()
	// A listener that never accepts stalls the TLS handshake.
	silent := "fairlocks://" + listen(t, "127.0.0.1:0").Addr().String()
	client := newClient(t, fairlock.Config{Servers: silent, ConnectTimeout: 500 * time.Millisecond, RetryFor: -1})

	err := client.Connect(t.Context())
	wantError(t, err, fairlock.ErrConnectionFailed)
	wantEqual(t, errors.Is(err, context.DeadlineExceeded), false)
}

func TestRefusalByRemoteAddressMentionsLoopback(t *testing.T) {
	t.Parallel()
	dialClosedPort := func(_ context.Context, network, _ string) (net.Conn, error) {
		return net.Dial(network, "127.0.0.1:1")
	}
	client := newClient(t, fairlock.Config{Servers: "locks.example", DialContext: dialClosedPort, RetryFor: -1})

	wantText(t, client.Connect(t.Context()), "listens only on loopback")
}

func TestContextBoundsOnlyTheWait(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx, cancel := context.WithCancel(t.Context())
	lock := must(client.Acquire(ctx, "k", fairlock.Lease(3*time.Second), fairlock.KeepAlive()))

	// Cancellation ends a wait.
	waiter := acquireLater(ctx, client, "k")
	awaitWaiters(t, client, "k", 1)
	cancel()
	wantEqual(t, receive(t, waiter), context.Canceled)

	// It prevents an acquire, even of a free key.
	_, err := client.Acquire(ctx, "free")
	wantEqual(t, err, context.Canceled)
	wantEqual(t, must(client.Locked(t.Context(), "free")), false)

	// The lock is still renewed, so it outlasts its lease of 3 s. It can also be released.
	wantError(t, client.Do(t.Context(), "k", nothing, fairlock.Wait(3500*time.Millisecond)), fairlock.ErrWaitTimeout)
	wantError(t, lock.Release(ctx), nil)
	wantEqual(t, must(client.Locked(t.Context(), "k")), false)
}

func TestGoroutinesExcludeEachOtherWhileSomeCancel(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	var workers sync.WaitGroup
	var lastToken uint64
	for worker := range 16 {
		workers.Go(func() {
			for range 30 {
				// The timeouts range from 16 µs to 0.5 s, so that some calls give up and some succeed.
				ctx, cancel := context.WithTimeout(t.Context(), time.Microsecond<<(worker+4))
				err := client.Do(ctx, "k", func(_ context.Context, lock *fairlock.Lock) error {
					previous := lastToken
					runtime.Gosched()
					if lastToken != previous || lock.Token() <= previous {
						t.Errorf("token %d overlaps or follows %d", lock.Token(), lastToken)
					}
					lastToken = lock.Token()
					return nil
				})
				cancel()
				if err != nil && !errors.Is(err, context.DeadlineExceeded) {
					t.Error(err)
				}
			}
		})
	}
	workers.Wait()

	// No call that gave up has left a grant or a request behind.
	wantError(t, client.Do(t.Context(), "k", nothing, fairlock.Wait(timeout)), nil)
	wantEqual(t, client.Tracked(), 0)
}

func TestWaitersNeedNoThreads(t *testing.T) {
	client := fairlocktest.NewClient(t)
	lock := must(client.Acquire(t.Context(), "k"))

	ctx, cancel := context.WithCancel(t.Context())
	var waiters sync.WaitGroup
	queued := 0
	threadsWith := func(count int) int {
		for ; queued < count; queued++ {
			waiters.Go(func() { client.Do(ctx, "k", nothing) })
		}
		awaitWaiters(t, client, "k", count)
		return pprof.Lookup("threadcreate").Count()
	}

	few := threadsWith(10)
	many := threadsWith(2_000)
	t.Logf("threads: %d with 10 waiters, %d with 2,000", few, many)
	// The runtime starts threads for idle processors and system calls as it sees fit.
	if many > few+runtime.GOMAXPROCS(0)+2 {
		t.Fail()
	}

	cancel()
	waiters.Wait()
	wantError(t, lock.Release(t.Context()), nil)
}

func TestMemoryIsReused(t *testing.T) {
	t.Parallel()
	const wasmPageBytes = 64 << 10
	client := fairlocktest.NewClient(t)
	// The keys of one round would fill several pages if they leaked.
	sizeAfterRound := func() int {
		for i := range 500 {
			mustSucceed(client.Do(t.Context(), fmt.Sprint(strings.Repeat("k", 500), i), nothing))
		}
		return client.MemoryBytes()
	}

	first := sizeAfterRound()
	second := sizeAfterRound()
	if second > first+wasmPageBytes {
		t.Fatalf("memory grew from %d to %d bytes", first, second)
	}
}

func TestPanicInSession(t *testing.T) {
	t.Parallel()
	logs := make(recorder, 100)
	client := newClient(t, fairlock.Config{Servers: fairlocktest.Start(t).Addr, Logger: logs.logger(slog.LevelError)})

	// A panic ends the session's locks and waits.
	var waiter <-chan error
	err := client.Do(t.Context(), "k", func(ctx context.Context, lock *fairlock.Lock) error {
		waiter = acquireLater(t.Context(), client, "k")
		awaitWaiters(t, client, "k", 1)
		// The panic happens on the timer's goroutine.
		client.Corrupt()
		receive(t, ctx.Done())
		wantError(t, lock.Renew(t.Context()), fairlock.ErrLockLost)
		return nil
	})
	wantEqual(t, wantError(t, err, fairlock.ErrLockLost).Reason, fairlock.LostUnconfirmed)
	wantError(t, receive(t, waiter), fairlock.ErrConnectionFailed)
	logs.await(t, "session_failed")

	// The client remains usable.
	wantError(t, client.Do(t.Context(), "other", nothing), nil)

	// A panic during a call becomes the error of that call.
	wantText(t, client.Panic(), "index out of bounds")
	client.Close()
	wantError(t, client.Do(t.Context(), "other", nothing), fairlock.ErrClosed)
}

func TestLogRecords(t *testing.T) {
	t.Parallel()
	logs := make(recorder, 100)
	client := newClient(t, fairlock.Config{Servers: fairlocktest.Start(t).Addr, Logger: logs.logger(slog.LevelDebug)})

	lock := must(client.Acquire(t.Context(), "k"))
	wantText(t, logs.await(t, "acquire"), fmt.Sprintf("key=k token=%d outcome=granted duration=", lock.Token()))

	must(client.ForceRelease(t.Context(), "k"))
	wantText(t, logs.await(t, "lock_lost"), "level=WARN")
	wantError(t, lock.Release(t.Context()), fairlock.ErrLockLost)
}

func TestBlockedLoggerDelaysNothing(t *testing.T) {
	t.Parallel()
	// Without a buffer, the logger blocks on its first record.
	logs := make(recorder)
	client := newClient(t, fairlock.Config{Servers: fairlocktest.Start(t).Addr, Logger: logs.logger(slog.LevelDebug)})
	lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(3*time.Second), fairlock.KeepAlive()))

	// Each round logs an acquire and a release, which overflows the queue's 512 debug records.
	for range 300 {
		mustSucceed(client.Do(t.Context(), "other", nothing))
	}

	// The lock is still renewed, so it outlasts its lease of 3 s.
	wantError(t, client.Do(t.Context(), "k", nothing, fairlock.Wait(3500*time.Millisecond)), fairlock.ErrWaitTimeout)
	wantError(t, lock.Err(), nil)

	must(client.ForceRelease(t.Context(), "k"))
	wantError(t, receive(t, background(client.Close)), nil)

	logs.await(t, "lock_lost")
	logs.await(t, "log_dropped")
}

// A slowWriter keeps the last line that it was given.
type slowWriter struct{ last atomic.Value }

func (w *slowWriter) Write(line []byte) (int, error) {
	time.Sleep(10 * time.Millisecond)
	w.last.Store(string(line))
	return len(line), nil
}

func TestCloseLogsHeldKeysBeforeItReturns(t *testing.T) {
	t.Parallel()
	var logs slowWriter
	client := newClient(t, fairlock.Config{Servers: fairlocktest.Start(t).Addr, Logger: slog.New(slog.NewTextHandler(&logs, nil))})
	lock := must(client.Acquire(t.Context(), "k"))

	client.Close()
	wantText(t, logs.last.Load(), "event=locks_held")
	wantError(t, lock.Release(t.Context()), nil)
}

func TestQueries(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	ctx := t.Context()
	client := newClient(t, fairlock.Config{Servers: server.Addr, Name: "worker", Namespace: "app:"})
	lock := must(client.Acquire(ctx, "gpu", fairlock.Limit(5), fairlock.Weight(3), fairlock.Lease(time.Hour)))
	acquireLater(ctx, client, "gpu", fairlock.Limit(6), fairlock.Weight(4))
	awaitWaiters(t, client, "gpu", 1)

	holders, count, err := client.Holders(ctx, "gpu", 10)
	wantError(t, err, nil)
	wantEqual(t, count, 1)
	holder := holders[0]
	wantEqual(t, holder.Age < time.Minute, true)
	wantEqual(t, holder.Remaining > 59*time.Minute, true)
	wantText(t, holder.Address, "127.0.0.1:")
	// Clear the fields that vary between runs.
	holder.Age = 0
	holder.Remaining = 0
	holder.Address = ""
	wantEqual(t, holder, fairlock.Holder{
		Key: "gpu", Token: lock.Token(), Mode: fairlock.ModePermit, Limit: 5, Weight: 3, State: "held",
		Holders: 1, HeldWeight: 3, Waiters: 1, Name: "worker",
	})

	waiters, count, err := client.Waiters(ctx, "gpu", 10)
	wantError(t, err, nil)
	wantEqual(t, count, 1)
	waiter := waiters[0]
	wantText(t, waiter.Address, "127.0.0.1:")
	waiter.Waited = 0
	waiter.Address = ""
	wantEqual(t, waiter, fairlock.Waiter{Position: 1, Mode: fairlock.ModePermit, Limit: 6, Weight: 4, Name: "worker"})

	status := must(client.Status(ctx))
	wantEqual(t, status.Role, "active")
	wantEqual(t, status.Node, server.Addr)
	wantEqual(t, status.Held, 1)
	wantEqual(t, status.Waiting, 1)
	wantEqual(t, len(status.Standbys), 0)
	// The upper half of a token is the term.
	wantEqual(t, uint64(status.Term), lock.Token()>>32)

	token := lock.Detach()
	wantEqual(t, must(client.Renew(ctx, "gpu", token, time.Hour)), true)
	wantEqual(t, must(client.Release(ctx, "gpu", token)), true)
	wantEqual(t, must(client.Renew(ctx, "gpu", token, time.Hour)), false)
}

func TestLoggedResultsShowKeyAndValue(t *testing.T) {
	t.Parallel()
	holder := fairlock.Holder{Key: "scheduler", Value: "10.0.0.5:80"}
	for _, test := range []struct {
		result any
		want   []string
	}{
		{holder, []string{holder.Key, holder.Value}},
		{fairlock.KeyState{Holder: &holder, Waiters: 42}, []string{holder.Key, holder.Value, "42"}},
		{fairlock.KeyState{Waiters: 42}, []string{"42"}},
		{&fairlock.Leader{Value: holder.Value}, []string{holder.Value}},
		{[]fairlock.Waiter{{Name: "worker"}}, []string{"worker"}},
		{&fairlock.Status{Node: "lock-a:7420"}, []string{"lock-a:7420"}},
	} {
		var text, structured strings.Builder
		slog.New(slog.NewTextHandler(&text, nil)).Info("query", "result", test.result)
		slog.New(slog.NewJSONHandler(&structured, nil)).Info("query", "result", test.result)

		for _, want := range test.want {
			wantText(t, test.result, want)
			wantText(t, &text, want)
			wantText(t, &structured, want)
			wantText(t, string(must(json.Marshal(test.result))), want)
		}
	}
}

func TestLocksPages(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	// A page has 1,000 rows.
	var want []string
	for i := range 1010 {
		want = append(want, fmt.Sprintf("order:%04d", i))
	}
	must(client.Acquire(t.Context(), "other")).Detach()
	must(client.AcquireAll(t.Context(), want, fairlock.Lease(time.Hour))).Detach()

	var got []string
	for holder, err := range client.Locks(t.Context(), "order:") {
		got = append(got, must(holder, err).Key)
	}
	slices.Sort(got)
	wantEqual(t, slices.Equal(got, want), true)
}
