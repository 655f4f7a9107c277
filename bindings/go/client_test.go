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

func TestInvalidArgumentsAreRejectedWithReason(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx := t.Context()
	acquire := func(options ...fairlock.Option) error {
		return client.Do(ctx, "k", nothing, options...)
	}
	wantInvalid := func(err error, message string) {
		t.Helper()
		wantText(t, wantError(t, err, fairlock.ErrInvalidArgument), message)
	}

	// Keys, functions and locks.
	wantInvalid(client.Do(ctx, "", nothing), "key must be 1 to 512 bytes")
	wantInvalid(client.DoAll(ctx, nil, nothing), "must have 1 to 1024 keys")
	wantInvalid(client.Do(ctx, "k", nil), "the function is nil")
	wantInvalid((*fairlock.Lock)(nil).Release(ctx), "the lock is nil")

	// Options.
	wantInvalid(acquire(fairlock.Wait(-time.Second)), "Wait must not be negative, got -1s")
	wantInvalid(acquire(fairlock.Lease(0)), "Lease must be between 1 ms")
	wantInvalid(
		acquire(fairlock.Lease(time.Millisecond), fairlock.KeepAlive()),
		"at least 1 s with KeepAlive",
	)
	wantInvalid(acquire(fairlock.Limit(-1)), "Limit is out of range, got -1")
	wantInvalid(acquire(fairlock.Weight(2)), "weight requires limit")

	// The arguments of other calls.
	_, err := client.Attach(ctx, "k", 0)
	wantInvalid(err, "invalid token 0")

	const maxValueBytes = 512
	_, err = client.Election("k").Campaign(ctx, strings.Repeat("x", maxValueBytes+1))
	wantInvalid(err, "value must be at most 512 bytes")

	_, _, err = client.Holders(ctx, "k", 0)
	wantInvalid(err, "limit must be between 1 and 100000")

	const anyToken = 1
	_, err = client.Renew(ctx, "k", anyToken, -time.Nanosecond)
	wantInvalid(err, "Lease must not be negative, got -1ns")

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

	// Only the distributed lock protects lastToken.
	var lastToken uint64
	body := func(_ context.Context, lock *fairlock.Lock) error {
		previous := lastToken
		runtime.Gosched() // Give a second holder the chance to run.
		if lastToken != previous || lock.Token() <= previous {
			t.Errorf("token %d overlaps or follows %d", lock.Token(), lastToken)
		}
		lastToken = lock.Token()
		return nil
	}

	// Each worker has twice the timeout of the previous one, from 16 µs to 0.5 s, so that some calls
	// give up and some succeed.
	const (
		workerCount     = 16
		callsPerWorker  = 30
		shortestTimeout = 16 * time.Microsecond
	)
	var workers sync.WaitGroup
	for worker := range workerCount {
		workers.Go(func() {
			for range callsPerWorker {
				ctx, cancel := context.WithTimeout(t.Context(), shortestTimeout<<worker)
				err := client.Do(ctx, "k", body, longLease)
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
	lock := must(client.Acquire(t.Context(), "k"))(t)

	ctx, cancel := context.WithCancel(t.Context())
	var waiters sync.WaitGroup
	addWaiters := func(count int) {
		for range count {
			waiters.Go(func() { client.Do(ctx, "k", nothing) })
		}
	}
	const few, many = 10, 2_000
	threads := pprof.Lookup("threadcreate")

	addWaiters(few)
	awaitWaiters(t, client, "k", few)
	before := threads.Count()

	addWaiters(many - few)
	awaitWaiters(t, client, "k", many)
	after := threads.Count()

	// The runtime starts threads for idle processors and system calls as it sees fit. The slack is a
	// margin for those, and is far less than a thread per waiter.
	slack := runtime.GOMAXPROCS(0) + 2
	if after > before+slack {
		t.Errorf("got %d threads with %d waiters, and %d with %d", before, few, after, many)
	}

	cancel()
	waiters.Wait()
	wantError(t, lock.Release(t.Context()), nil)
}

func TestMemoryIsReused(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	// The keys of a round would fill almost four pages if they leaked.
	const (
		wasmPageBytes = 64 << 10
		keysPerRound  = 500
		prefixBytes   = 500
	)
	prefix := strings.Repeat("k", prefixBytes)
	runRound := func() {
		for i := range keysPerRound {
			wantError(t, client.Do(t.Context(), fmt.Sprint(prefix, i), nothing), nil)
		}
	}

	// The first round grows the memory to its working size.
	runRound()
	before := client.MemoryBytes()

	runRound()
	after := client.MemoryBytes()
	if after > before+wasmPageBytes {
		t.Fatalf("memory grew from %d to %d bytes", before, after)
	}
}

func TestPanicInSessionEndsLocksButNotTheClient(t *testing.T) {
	t.Parallel()
	logs := newRecorder()
	client := newClient(t, fairlock.Config{
		Servers: fairlocktest.Start(t).Addr,
		Logger:  logs.logger(slog.LevelError),
	})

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
	loss := wantError(t, err, fairlock.ErrLockLost)
	wantEqual(t, loss.Reason, fairlock.LostUnconfirmed)
	wantError(t, receive(t, waiter), fairlock.ErrConnectionFailed)
	logs.await(t, "session_failed")

	// The client remains usable.
	wantError(t, client.Do(t.Context(), "other", nothing), nil)

	// A panic during a call becomes the error of that call.
	wantText(t, client.Panic(), "index out of bounds")

	// A client that is closed after a panic does not start another session.
	client.Close()
	wantError(t, client.Do(t.Context(), "other", nothing), fairlock.ErrClosed)
}
