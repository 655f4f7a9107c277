package fairlock_test

// Tests what holds for a client as a whole: it checks its arguments, is safe for concurrent use,
// needs few threads and little memory, and survives a panic of its session.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"runtime/pprof"
	"strings"
	"sync"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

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

	// A zero Wait is unset, so it does not conflict with a Deadline.
	wantError(t, acquire(fairlock.Wait(0), fairlock.Deadline(time.Now())), nil)
}

func TestGoroutinesExcludeEachOtherWhileSomeCancel(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	// A grant that is left behind must not expire before the final check.
	longLease := fairlock.Lease(time.Hour)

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
				}, longLease)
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

// This test is not parallel, because it counts the threads of the whole process.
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
	// The runtime starts threads for idle processors and system calls as it sees fit.
	slack := runtime.GOMAXPROCS(0) + 2
	if many > few+slack {
		t.Errorf("got %d threads with 10 waiters, and %d with 2,000", few, many)
	}

	cancel()
	waiters.Wait()
	wantError(t, lock.Release(t.Context()), nil)
}

func TestMemoryIsReused(t *testing.T) {
	t.Parallel()
	const wasmPageBytes = 64 << 10
	client := fairlocktest.NewClient(t)
	// A round's 500 keys of 500 bytes would fill almost four pages if they leaked.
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

func TestPanicInSessionEndsLocksButNotTheClient(t *testing.T) {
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
