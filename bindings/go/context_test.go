package fairlock_test

// Tests how the deadline or the cancellation of a context affects a call.

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestDeadlineTellsContentionFromOutage(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	client := newClient(t, fairlock.Config{Servers: server.Addr, RetryFor: time.Hour})
	token := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Hour))).Detach()

	// While the key is held, the deadline ends the call as a timeout, whatever the options.
	for _, option := range []fairlock.Option{{}, fairlock.Wait(time.Hour), fairlock.Deadline(time.Now().Add(time.Hour))} {
		var timeout *fairlock.Error
		// The call outlasts its deadline by 50 ms to receive the server's reply, which a busy
		// machine can miss.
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
	// The mock completes the handshake, but never replies to the acquire.
	client := newClient(t, fairlock.Config{Servers: newMock(t).addr})
	mustSucceed(client.Connect(t.Context()))

	err := doWithin(client, 100*time.Millisecond, "k")
	wantError(t, err, context.DeadlineExceeded)
	wantEqual(t, errors.Is(err, fairlock.ErrWaitTimeout), false)
}

// The client sends the context's deadline to the server. A distant one must neither exceed the
// limit on a wait nor replace a shorter Wait.
func TestDistantDeadlineChangesNothing(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	// The deadline is beyond the longest wait.
	wantError(t, doWithin(client, overACentury, "k"), nil)

	// The key is held, and the Wait ends first.
	must(client.Acquire(t.Context(), "k")).Detach()
	err := doWithin(client, time.Hour, "k", fairlock.Wait(10*time.Millisecond))
	wantError(t, err, fairlock.ErrWaitTimeout)
	wantEqual(t, errors.Is(err, context.DeadlineExceeded), false)
}

// The client implements ConnectTimeout with a context of its own. That context's error must not
// reach the caller, which would take it for the end of its own context.
func TestConnectTimeoutIsNotTheCallersDeadline(t *testing.T) {
	t.Parallel()
	// A listener that never accepts stalls the TLS handshake.
	silent := "fairlocks://" + listen(t, "127.0.0.1:0").Addr().String()
	client := newClient(t, fairlock.Config{
		Servers:        silent,
		ConnectTimeout: 500 * time.Millisecond, // Any timeout will do.
		RetryFor:       -1,                     // Do not retry.
	})

	err := client.Connect(t.Context())
	wantError(t, err, fairlock.ErrConnectionFailed)
	wantEqual(t, errors.Is(err, context.DeadlineExceeded), false)
}

func TestContextBoundsOnlyTheWait(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)
	ctx, cancel := context.WithCancel(t.Context())
	const lease = 3 * time.Second // Long enough for a busy machine to renew it in time.
	lock := must(client.Acquire(ctx, "k", fairlock.Lease(lease), fairlock.KeepAlive()))

	// Cancellation ends a wait.
	waiter := acquireLater(ctx, client, "k")
	awaitWaiters(t, client, "k", 1)
	cancel()
	wantEqual(t, receive(t, waiter), context.Canceled)

	// It prevents an acquire, even of a free key.
	_, err := client.Acquire(ctx, "free")
	wantEqual(t, err, context.Canceled)
	wantEqual(t, must(client.Locked(t.Context(), "free")), false)

	// The lock is still renewed, so it outlasts its lease. It can also be released.
	pastLease := fairlock.Wait(lease + 500*time.Millisecond)
	wantError(t, client.Do(t.Context(), "k", nothing, pastLease), fairlock.ErrWaitTimeout)
	wantError(t, lock.Release(ctx), nil)
	wantEqual(t, must(client.Locked(t.Context(), "k")), false)
}
