package fairlock_test

import (
	"testing"
	"time"

	"fairlock.example/fairlock"
)

// Go's timers stop during a system suspend, but leases do not. The session must notice the expiry
// without waiting for the timer of its next protocol event.
func TestLeaseEndsDuringSuspend(t *testing.T) {
	t.Parallel()
	server := newMock(t)

	// These are so long that their timers cannot wake the session during the test.
	const lease, connectTimeout = time.Hour, time.Hour
	client := newClient(t, fairlock.Config{Servers: server.addr, ConnectTimeout: connectTimeout})

	var lock *fairlock.Lock
	acquired := background(func() (err error) {
		lock, err = client.Acquire(t.Context(), "k", fairlock.Lease(lease))
		return err
	})
	receive(t, server.requests).grant()
	wantError(t, receive(t, acquired), nil)

	// Let the timer fire that the call has set for its next ping.
	const busyPingInterval = time.Second
	const settle = busyPingInterval + 200*time.Millisecond
	time.Sleep(settle)
	client.Suspend(lease)

	// The next protocol event is an idle ping. The wait ends a margin before it is due, so that the
	// ping cannot be what reveals the expiry.
	const idlePingInterval = 5 * time.Second
	const margin = 800 * time.Millisecond
	select {
	case <-lock.Context().Done():
		wantEqual(t, wantError(t, lock.Err(), fairlock.ErrLockLost).Reason, fairlock.LostExpired)
	case <-time.After(idlePingInterval - settle - margin):
		t.Fatal("the session slept through the end of the lease")
	}
}

func TestSuspendClockAddsForwardJumpsOfWallClock(t *testing.T) {
	var clock fairlock.SuspendClock
	const s = time.Second
	for _, reading := range []struct{ monotonic, wall, want time.Duration }{
		// A gap of less than 100 ms between the clocks is not a suspend.
		{monotonic: 1 * s, wall: 1*s + time.Millisecond, want: 1 * s},
		// The wall clock gains 60 s on the monotonic clock, so the system was suspended.
		{monotonic: 2 * s, wall: 62*s + time.Millisecond, want: (2 + 60) * s},
		// The wall clock was set back, which changes nothing.
		{monotonic: 3 * s, wall: -100 * s, want: (3 + 60) * s},
		// From there it advances by 11 s within 1 s, so the system was suspended for another 10 s.
		{monotonic: 4 * s, wall: -89 * s, want: (4 + 60 + 10) * s},
	} {
		wantEqual(t, clock.Read(reading.monotonic, reading.wall), reading.want)
	}
}
