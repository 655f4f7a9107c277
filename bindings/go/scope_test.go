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
	for name, depose := range map[string]func(*fairlock.Client){
		"taken": func(client *fairlock.Client) { must(client.ForceRelease(t.Context(), "e")) },
		// Close waits for the leader to resign, which happens only after the scopes have ended.
		"closed": func(client *fairlock.Client) { go client.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client := fairlocktest.NewClient(t)

			// One inner scope starts before the leadership is lost, and the other after.
			ranBoth := false
			lead := func(leading context.Context, _ *fairlock.Lock) error {
				later := must(client.Acquire(leading, "b"))
				return client.Do(leading, "a", func(first context.Context, lock *fairlock.Lock) error {
					depose(client)
					receive(t, leading.Done())
					return later.Do(leading, func(second context.Context, _ *fairlock.Lock) error {
						wantError(t, lock.Renew(t.Context()), nil)
						wantError(t, first.Err(), nil)
						wantError(t, second.Err(), nil)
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

		must(client.ForceRelease(t.Context(), "b"))
		receive(t, ctx.Done())
		wantError(t, context.Cause(ctx), fairlock.ErrLockLost)
		wantError(t, context.Cause(lock.Context()), fairlock.ErrLockLost)
		return ctx.Err()
	})

	loss := wantError(t, err, context.Canceled, fairlock.ErrLockLost)
	wantEqual(t, loss.Key, "b")
	wantEqual(t, loss.Reason, fairlock.LostTaken)
	eventually(t, func() bool { return !must(client.Locked(t.Context(), "a")) })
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
		wantEqual(t, must(other.Locked(t.Context(), "k")), true)
		return failure
	})

	// Do has released the lock, and returns the body's error unwrapped.
	wantEqual(t, err, failure)
	wantEqual(t, must(other.Locked(t.Context(), "k")), false)
}

func TestContextsHaveOnlyTheCallersValues(t *testing.T) {
	t.Parallel()
	type key struct{}
	client := fairlocktest.NewClient(t)

	for _, do := range []func(context.Context, func(context.Context, *fairlock.Lock) error) error{
		func(ctx context.Context, fn func(context.Context, *fairlock.Lock) error) error {
			return client.Do(ctx, "k", fn)
		},
		func(ctx context.Context, fn func(context.Context, *fairlock.Lock) error) error {
			return must(client.Acquire(ctx, "k")).Do(ctx, fn)
		},
	} {
		caller, cancel := context.WithTimeout(context.WithValue(t.Context(), key{}, "trace"), time.Hour)
		err := do(caller, func(scope context.Context, lock *fairlock.Lock) error {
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
	err := client.Do(&hookContext{Context: ctx, hook: cancel}, "k", nothing, fairlock.MinHold(time.Hour))
	wantEqual(t, err, context.Canceled)
	eventually(t, func() bool { return !must(client.Locked(t.Context(), "k")) })
}

func TestScopeThatNeverStartsKeepsNoMinHold(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := server.NewClient(t)
	other := server.NewClient(t)

	// The lease expires between the grant and the body.
	ctx := &hookContext{Context: t.Context(), hook: func() { client.Suspend(time.Hour) }}
	err := client.Do(ctx, "k", nothing, fairlock.Lease(time.Hour), fairlock.MinHold(time.Hour))
	wantError(t, err, fairlock.ErrLockLost)
	eventually(t, func() bool { return !must(other.Locked(t.Context(), "k")) })
}

func TestScopeReleasesAfterPanicOrGoexit(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	for want, exit := range map[any]func(){
		"boom": func() { panic("boom") },
		nil:    runtime.Goexit,
	} {
		recovered := make(chan any)
		go func() {
			defer func() { recovered <- recover() }()
			client.Do(t.Context(), "k", func(context.Context, *fairlock.Lock) error {
				exit()
				return nil
			})
		}()

		wantEqual(t, receive(t, recovered), want)
		wantEqual(t, must(client.Locked(t.Context(), "k")), false)
	}
}

func TestScopeDoesNotStartAfterLoss(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	lock := must(client.Acquire(t.Context(), "k"))

	// The suspend outlasts the default lease of 30 s.
	client.Suspend(time.Minute)
	err := lock.Do(t.Context(), func(context.Context, *fairlock.Lock) error { panic("the body ran") })
	wantError(t, err, fairlock.ErrLockLost)
}
