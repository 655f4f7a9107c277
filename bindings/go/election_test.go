package fairlock_test

import (
	"context"
	"iter"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestObserverFollowsLeaderUntilClose(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	ctx := t.Context()
	client := newClient(t, fairlock.Config{Servers: server.Addr, Name: "alpha"})
	observer := server.NewClient(t)

	next, stop := iter.Pull2(observer.Election("e").Observe(ctx))
	defer stop()
	observe := func() *fairlock.Leader {
		leader, err, _ := next()
		return must(leader, err)(t)
	}

	// The election has no leader at first.
	wantEqual(t, observe(), nil)

	// The observer sees the leader come and go.
	err := client.Election("e").Lead(ctx, "10.0.0.5:80", func(ctx context.Context, lock *fairlock.Lock) error {
		want := fairlock.Leader{Value: "10.0.0.5:80", Token: lock.Token(), Name: "alpha"}
		wantEqual(t, *observe(), want)

		// Closing the client ends the context, but the leader resigns only when the body returns.
		client.Close()
		receive(t, ctx.Done())
		wantEqual(t, *must(observer.Election("e").Leader(t.Context()))(t), want)
		return nil
	})
	wantEqual(t, wantError(t, err, fairlock.ErrLockLost).Reason, fairlock.LostClosed)
	wantEqual(t, observe(), nil)

	// Closing the observer ends its sequence with an error.
	observer.Close()
	_, err, _ = next()
	wantError(t, err, fairlock.ErrClosed)
	_, _, more := next()
	wantEqual(t, more, false)
}

func TestCallersCancellationReachesBodyOfLead(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx, cancel := context.WithCancel(t.Context())

	err := client.Election("e").Lead(ctx, "", func(leading context.Context, _ *fairlock.Lock) error {
		cancel()
		return leading.Err()
	})
	wantEqual(t, err, context.Canceled)
}

func TestLeadThatRacesWithCloseResigns(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := server.NewClient(t)

	// The client is closed after the grant, but before the body would start.
	ctx := &hookContext{Context: t.Context(), hook: func() { client.Close() }}
	err := client.Election("e").Lead(ctx, "", func(context.Context, *fairlock.Lock) error {
		panic("the body ran")
	})
	wantEqual(t, wantError(t, err, fairlock.ErrLockLost).Reason, fairlock.LostClosed)

	// The key is free without waiting for an expiry.
	other := server.NewClient(t)
	wantEqual(t, must(other.Locked(t.Context(), "e"))(t), false)
}

func TestEveryCloseWaitsForLeadToResign(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := server.NewClient(t)
	other := server.NewClient(t)

	leading := make(chan struct{})
	go client.Election("e").Lead(t.Context(), "", func(ctx context.Context, _ *fairlock.Lock) error {
		close(leading)
		<-ctx.Done()
		// The work takes a moment to stop, well within the 1 s for which Close waits.
		const windDown = 100 * time.Millisecond
		time.Sleep(windDown)
		return nil
	})
	receive(t, leading)

	// Several goroutines close the client at once. Each finds the key free when its Close returns.
	const closers = 3
	type result struct {
		isHeld bool
		err    error
	}
	results := make(chan result, closers)
	for range closers {
		go func() {
			client.Close()
			isHeld, err := other.Locked(context.Background(), "e")
			results <- result{isHeld, err}
		}()
	}
	for range closers {
		wantEqual(t, receive(t, results), result{isHeld: false})
	}
}
