package fairlock_test

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

// An interrupted commit could take effect after the inner key had passed to its next holder.
func TestOuterLossDoesNotInterruptNestedScopes(t *testing.T) {
	t.Parallel()
	for name, depose := range map[string]func(*testing.T, *fairlock.Client){
		"taken": func(t *testing.T, client *fairlock.Client) {
			must(client.ForceRelease(t.Context(), "e"))(t)
		},
		// Close waits for the leader to resign, which happens only after the scopes have ended.
		"closed": func(_ *testing.T, client *fairlock.Client) { go client.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client := fairlocktest.NewClient(t)

			// The scope of "a" starts before the leadership is lost, and that of "b" after.
			ranBoth := false
			lead := func(leading context.Context, _ *fairlock.Lock) error {
				lockB := must(client.Acquire(leading, "b"))(t)
				return client.Do(leading, "a", func(scopeA context.Context, lockA *fairlock.Lock) error {
					depose(t, client)
					receive(t, leading.Done())

					return lockB.Do(leading, func(scopeB context.Context, _ *fairlock.Lock) error {
						wantError(t, lockA.Renew(t.Context()), nil)
						wantError(t, scopeA.Err(), nil)
						wantError(t, scopeB.Err(), nil)
						ranBoth = true
						return nil
					})
				})
			}

			wantError(t, client.Election("e").Lead(t.Context(), "", lead), fairlock.ErrLockLost)
			wantEqual(t, ranBoth, true)
		})
	}
}

func TestLossEndsScopeAndJoinsItsError(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	err := client.DoAll(t.Context(), []string{"b", "a"}, func(ctx context.Context, lock *fairlock.Lock) error {
		wantEqual(t, slices.Equal(lock.Keys(), []string{"a", "b"}), true)

		must(client.ForceRelease(t.Context(), "b"))(t)
		receive(t, ctx.Done())
		wantError(t, context.Cause(ctx), fairlock.ErrLockLost)
		wantError(t, context.Cause(lock.Context()), fairlock.ErrLockLost)
		return ctx.Err()
	})

	loss := wantError(t, err, context.Canceled, fairlock.ErrLockLost)
	wantEqual(t, loss.Key, "b")
	wantEqual(t, loss.Reason, fairlock.LostTaken)

	// The other key is released. The wait ends before its default lease of 30 s could expire.
	eventually(t, func() bool { return !must(client.Locked(t.Context(), "a"))(t) })
}

func TestScopeHoldsLockUntilBodyEnds(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := server.NewClient(t)
	other := server.NewClient(t)
	ctx, cancel := context.WithCancel(t.Context())
	failure := errors.New("failure")

	err := client.Do(ctx, "k", func(ctx context.Context, lock *fairlock.Lock) error {
		cancel()
		client.Close()

		// Neither the cancellation nor the close ends the scope, and the lock cannot start another.
		wantError(t, ctx.Err(), nil)
		wantError(t, lock.Do(t.Context(), nothing), fairlock.ErrInvalidArgument)
		wantError(t, lock.Renew(t.Context()), nil)
		wantEqual(t, must(other.Locked(t.Context(), "k"))(t), true)
		return failure
	})

	// Do has released the lock, and returns the body's error unwrapped.
	wantEqual(t, err, failure)
	wantEqual(t, must(other.Locked(t.Context(), "k"))(t), false)
}

func TestContextsHaveOnlyTheCallersValues(t *testing.T) {
	t.Parallel()
	type key struct{}
	client := fairlocktest.NewClient(t)

	type body = func(context.Context, *fairlock.Lock) error
	clientDo := func(ctx context.Context, fn body) error {
		return client.Do(ctx, "k", fn)
	}
	lockDo := func(ctx context.Context, fn body) error {
		lock := must(client.Acquire(ctx, "k"))(t)
		return lock.Do(ctx, fn)
	}

	for _, do := range []func(context.Context, body) error{clientDo, lockDo} {
		withValue := context.WithValue(t.Context(), key{}, "trace")
		caller, cancel := context.WithTimeout(withValue, time.Hour)

		err := do(caller, func(scope context.Context, lock *fairlock.Lock) error {
			// Both contexts have the caller's value, but neither its deadline nor its cancellation.
			cancel()
			for _, ctx := range []context.Context{scope, lock.Context()} {
				_, hasDeadline := ctx.Deadline()
				wantEqual(t, hasDeadline, false)
				wantEqual(t, ctx.Value(key{}), "trace")
				wantError(t, context.Cause(ctx), nil)
			}
			return nil
		})
		wantError(t, err, nil)
	}
}

// No work has run under the grant, so its MinHold must not keep the key.
func TestGrantThatRacesWithCancellationIsReleased(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx, cancel := context.WithCancel(t.Context())

	// The context is cancelled between the grant and the body.
	racing := &hookContext{Context: ctx, hook: cancel}
	err := client.Do(racing, "k", nothing, fairlock.MinHold(time.Hour))
	wantEqual(t, err, context.Canceled)
	eventually(t, func() bool { return !must(client.Locked(t.Context(), "k"))(t) })
}

func TestScopeThatNeverStartsKeepsNoMinHold(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := server.NewClient(t)
	other := server.NewClient(t)

	// The client's clock passes the end of the lease between the grant and the body.
	const lease = time.Hour
	ctx := &hookContext{Context: t.Context(), hook: func() { client.Suspend(lease) }}
	err := client.Do(ctx, "k", nothing, fairlock.Lease(lease), fairlock.MinHold(lease))
	wantError(t, err, fairlock.ErrLockLost)

	// On the server's clock, the lease and the MinHold have only just begun.
	eventually(t, func() bool { return !must(other.Locked(t.Context(), "k"))(t) })
}

func TestScopeReleasesAfterPanicOrGoexit(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	for _, test := range []struct {
		exit      func()
		recovered any
	}{
		{exit: func() { panic("boom") }, recovered: "boom"},
		{exit: runtime.Goexit, recovered: nil},
	} {
		recovered := make(chan any)
		go func() {
			defer func() { recovered <- recover() }()
			client.Do(t.Context(), "k", func(context.Context, *fairlock.Lock) error {
				test.exit()
				return nil
			})
		}()

		wantEqual(t, receive(t, recovered), test.recovered)
		wantEqual(t, must(client.Locked(t.Context(), "k"))(t), false)
	}
}

func TestScopeDoesNotStartAfterLoss(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	lock := must(client.Acquire(t.Context(), "k"))(t)

	// The suspend outlasts the default lease of 30 s.
	client.Suspend(time.Minute)
	err := lock.Do(t.Context(), func(context.Context, *fairlock.Lock) error { panic("the body ran") })
	wantError(t, err, fairlock.ErrLockLost)
}
