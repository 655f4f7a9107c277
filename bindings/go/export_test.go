package fairlock

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"testing"
	"time"

	"fairlock.example/fairlock/internal/core"
)

// This file gives the tests in package fairlock_test access to internals.

type SuspendClock = suspendClock

func (c *SuspendClock) Read(monotonic, wall time.Duration) time.Duration {
	return c.read(monotonic, wall)
}

var LeaseClock = leaseClock

// SetLookup replaces name resolution until the test ends.
func SetLookup(t *testing.T, lookup func(context.Context, string) ([]netip.Addr, error)) {
	original := lookupIP
	lookupIP = lookup
	t.Cleanup(func() { lookupIP = original })
}

// Pause keeps the session from running until f returns.
func (c *Client) Pause(f func()) {
	c.session.mu.Lock()
	defer c.session.mu.Unlock()
	f()
}

// AwaitStop waits until the goroutines of a closed client have ended.
func (c *Client) AwaitStop() { <-c.session.stopped }

// StallReads keeps the connections from being read until resume is called.
func (c *Client) StallReads() (resume func()) {
	var conns []*conn
	c.Pause(func() { conns = slices.Collect(maps.Values(c.session.conns)) })
	for _, conn := range conns {
		conn.reading.Lock()
	}
	return func() {
		for _, conn := range conns {
			conn.reading.Unlock()
		}
	}
}

// Suspend advances the session's clock, but not Go's timers.
func (c *Client) Suspend(d time.Duration) {
	c.Pause(func() { c.session.clock = func() time.Duration { return leaseClock() + d } })
}

// Corrupt removes the core's memory, which makes the session panic when it next runs.
func (c *Client) Corrupt() {
	c.Pause(func() { *c.session.core.Xmemory().Slice() = nil })
}

// Panic causes a panic in Rust, with a campaign that has no key.
func (c *Client) Panic() error {
	return c.call(context.Background(), (*core.Module).Xcampaign).err
}

// Tracked returns the number of locks and calls that the session refers to.
func (c *Client) Tracked() (n int) {
	c.Pause(func() { n = len(c.session.grants) + len(c.session.calls) })
	return n
}

// MemoryBytes returns the size of the core's memory, which never shrinks.
func (c *Client) MemoryBytes() (n int) {
	c.Pause(func() { n = len(*c.session.core.Xmemory().Slice()) })
	return n
}
