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

// shortDeadline is for a call that cannot succeed. Its exact length does not matter.
const shortDeadline = 100 * time.Millisecond

// timeOutOnHeldKey lets the deadline of an acquire pass, and returns the resulting ErrWaitTimeout.
//
// The call outlasts its deadline by only 50 ms to receive the server's reply. A busy machine can
// miss that, and the error is then a plain DeadlineExceeded, so the function tries again.
func timeOutOnHeldKey(
	t *testing.T, client *fairlock.Client, key string, option fairlock.Option,
) *fairlock.Error {
	t.Helper()
	start := time.Now()
	for time.Since(start) < timeout {
		err := doWithin(client, shortDeadline, key, option)
		details := wantError(t, err, context.DeadlineExceeded)
		wantEqual(t, errors.Is(err, fairlock.ErrConnectionFailed), false)
		if errors.Is(err, fairlock.ErrWaitTimeout) {
			return details
		}
	}

	t.Fatal("no call has failed with ErrWaitTimeout")
	return nil
}

func TestDeadlineTellsContentionFromOutage(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	// Every limit other than the context's deadline is an hour, so that only the context ends a call.
	client := newClient(t, fairlock.Config{Servers: server.Addr, RetryFor: time.Hour})
	token := must(client.Acquire(t.Context(), "k", fairlock.Lease(time.Hour)))(t).Detach()

	// While the key is held, the deadline ends the call as a timeout, whatever the options.
	for _, option := range []fairlock.Option{
		{},
		fairlock.Wait(time.Hour),
		fairlock.Deadline(time.Now().Add(time.Hour)),
	} {
		details := timeOutOnHeldKey(t, client, "k", option)
		wantEqual(t, details.Key, "k")
		wantEqual(t, details.Holder.Token, token)
	}
	awaitWaiters(t, client, "k", 0)

	// During an outage, it ends the call as a connection failure. This deadline is longer, to leave
	// the client time to notice the outage.
	server.Kill()
	err := doWithin(client, time.Second, "k")
	wantError(t, err, context.DeadlineExceeded, fairlock.ErrConnectionFailed)
	wantEqual(t, errors.Is(err, fairlock.ErrWaitTimeout), false)
	_, hasNetworkCause := errors.AsType[*net.OpError](err)
	wantEqual(t, hasNetworkCause, true)

	// So does the cancellation of a call that the session has received.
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
	wantError(t, client.Connect(t.Context()), nil)

	err := doWithin(client, shortDeadline, "k")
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
	must(client.Acquire(t.Context(), "k"))(t).Detach()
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
	lock := must(client.Acquire(ctx, "k", fairlock.Lease(lease), fairlock.KeepAlive()))(t)

	// Cancellation ends a wait.
	waiter := acquireLater(ctx, client, "k")
	awaitWaiters(t, client, "k", 1)
	cancel()
	wantEqual(t, receive(t, waiter), context.Canceled)

	// It prevents an acquire, even of a free key.
	_, err := client.Acquire(ctx, "free")
	wantEqual(t, err, context.Canceled)
	wantEqual(t, must(client.Locked(t.Context(), "free"))(t), false)

	// The lock is still renewed, so another acquire times out although it waits beyond the lease.
	const margin = 500 * time.Millisecond
	err = client.Do(t.Context(), "k", nothing, fairlock.Wait(lease+margin))
	wantError(t, err, fairlock.ErrWaitTimeout)

	// The cancelled context does not prevent the release.
	wantError(t, lock.Release(ctx), nil)
	wantEqual(t, must(client.Locked(t.Context(), "k"))(t), false)
}
