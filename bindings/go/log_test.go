package fairlock_test

import (
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestLogReportsGrantAndLoss(t *testing.T) {
	t.Parallel()
	logs := newRecorder()
	client := newClient(t, fairlock.Config{
		Servers: fairlocktest.Start(t).Addr,
		Logger:  logs.logger(slog.LevelDebug),
	})

	lock := must(client.Acquire(t.Context(), "k"))(t)
	want := fmt.Sprintf("key=k token=%d outcome=granted duration=", lock.Token())
	wantText(t, logs.await(t, "acquire"), want)

	must(client.ForceRelease(t.Context(), "k"))(t)
	wantText(t, logs.await(t, "lock_lost"), "level=WARN")
	wantError(t, lock.Release(t.Context()), fairlock.ErrLockLost)
}

func TestBlockedLoggerDelaysNothing(t *testing.T) {
	t.Parallel()
	// Without a buffer, the logger blocks on its first record.
	logs := make(recorder)
	client := newClient(t, fairlock.Config{
		Servers: fairlocktest.Start(t).Addr,
		Logger:  logs.logger(slog.LevelDebug),
	})

	// The lease is short enough to wait out, but leaves a busy machine time to renew it.
	const lease = 3 * time.Second
	lock := must(client.Acquire(t.Context(), "k", fairlock.Lease(lease), fairlock.KeepAlive()))(t)

	// Each round logs an acquire and a release, so the rounds overflow the 512 debug records that
	// the queue accepts (half of maxQueuedRecords).
	const rounds = 300
	for range rounds {
		wantError(t, client.Do(t.Context(), "other", nothing), nil)
	}

	// The lock is still renewed, so it outlasts its lease.
	const margin = 500 * time.Millisecond
	pastLease := fairlock.Wait(lease + margin)
	wantError(t, client.Do(t.Context(), "k", nothing, pastLease), fairlock.ErrWaitTimeout)
	wantError(t, lock.Err(), nil)

	// Cause a warning. Close returns although it cannot flush the log.
	must(client.ForceRelease(t.Context(), "k"))(t)
	closed := background(client.Close)
	wantError(t, receive(t, closed), nil)

	// The queue has kept room for the warning, and has counted the debug records that it dropped.
	logs.await(t, "lock_lost")
	logs.await(t, "log_dropped")
}

// A slowWriter keeps the last line that it was given. Its delay lets a Close that does not wait
// for the logger return first, but is far below the 250 ms that Close waits.
type slowWriter struct{ last atomic.Value }

func (w *slowWriter) Write(line []byte) (int, error) {
	time.Sleep(10 * time.Millisecond)
	w.last.Store(string(line))
	return len(line), nil
}

func TestCloseLogsHeldKeysBeforeItReturns(t *testing.T) {
	t.Parallel()
	var logs slowWriter
	client := newClient(t, fairlock.Config{
		Servers: fairlocktest.Start(t).Addr,
		Logger:  slog.New(slog.NewTextHandler(&logs, nil)),
	})
	lock := must(client.Acquire(t.Context(), "invoice:42"))(t)

	client.Close()
	line := logs.last.Load()
	wantText(t, line, "event=locks_held")
	wantText(t, line, "invoice:42")
	wantError(t, lock.Release(t.Context()), nil)
}
