package fairlock

import (
	"time"

	"fairlock.example/fairlock/internal/core"
)

// An Option changes how a lock is acquired or held. Durations are rounded up to milliseconds. An
// invalid value or combination fails the call with [ErrInvalidArgument].
type Option struct {
	// apply passes the option to the core, which collects the options of the next acquire.
	apply func(*core.Module)
	// mode is the mode that the option selects, if any, for Config.TraceAcquire.
	mode Mode
}

// Wait limits the wait for the lock, including reconnects. The call then fails with
// [ErrWaitTimeout]. It cannot be combined with [Deadline], or passed to a call that does not wait.
//
// Zero, the default, means no limit. So do not pass the remainder of a time budget, which would
// wait forever if it reached zero. Use [Deadline] for that.
func Wait(d time.Duration) Option {
	return Option{apply: func(m *core.Module) { m.Xset_wait(int64(d)) }}
}

// Deadline is like [Wait], but ends the wait at t. If t has passed, the call makes one attempt.
func Deadline(t time.Time) Option {
	return Option{apply: func(m *core.Module) { m.Xset_deadline(int64(max(time.Until(t), 0))) }}
}

// Lease sets how long the lock lasts, and turns renewal off unless [KeepAlive] is also given. The
// range is 1 ms to the server's max_lease.
//
// By default, the lease is 30 s and is renewed until the lock is released. If the process dies,
// others wait until the lease expires. See "Leases" in docs/semantics.md.
func Lease(d time.Duration) Option {
	return Option{apply: func(m *core.Module) { m.Xset_lease(int64(d)) }}
}

// KeepAlive renews the lock after each third of its [Lease], which must be at least 1 s. Renewal
// continues even if the [Lock] is garbage collected.
func KeepAlive() Option {
	return Option{apply: (*core.Module).Xset_keep_alive}
}

// MaxHold stops renewal this long after the grant, so that a stuck goroutine cannot hold the lock
// forever. The default is no limit.
func MaxHold(d time.Duration) Option {
	return Option{apply: func(m *core.Module) { m.Xset_max_hold(int64(d)) }}
}

// MinHold keeps the key held for at least this long after the grant, even if the lock is released
// sooner. This makes a scheduled job run once although the hosts' clocks differ. See "Minimum hold
// time" in docs/semantics.md.
func MinHold(d time.Duration) Option {
	return Option{apply: func(m *core.Module) { m.Xset_min_hold(int64(d)) }}
}

// ReleaseAfterDisconnect lets the server end the grant once the client has been disconnected for
// this long, so that a killed process does not block its key for a whole lease. Choose more than a
// failover takes. See "Disconnected holders" in docs/semantics.md.
func ReleaseAfterDisconnect(d time.Duration) Option {
	return Option{apply: func(m *core.Module) { m.Xset_release_after_disconnect(int64(d)) }}
}

// Shared requests a read lock, which can be held together with other shared locks. Readers and
// writers wait in one queue. See "Shared locks and semaphores" in docs/semantics.md.
func Shared() Option {
	return Option{apply: (*core.Module).Xset_shared, mode: ModeShared}
}

// Limit requests a permit of a semaphore that has n permits.
func Limit(n int) Option {
	return Option{apply: func(m *core.Module) { m.Xset_limit(int64(n)) }, mode: ModePermit}
}

// Weight takes n permits in one grant, from 1 to the [Limit]. The default is 1.
func Weight(n int) Option {
	return Option{apply: func(m *core.Module) { m.Xset_weight(int64(n)) }}
}

// Value publishes up to 512 bytes with the grant, such as its owner or a note. [Client.Inspect] and
// the listings, such as [Client.Holders], show it. [Election.Campaign] and [Election.Lead] publish
// their value argument instead.
func Value(value string) Option {
	return Option{apply: func(m *core.Module) { m.Xset_value(pass(m, value)) }}
}
