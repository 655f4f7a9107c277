//go:build !linux

package fairlock

import "time"

var (
	clockOrigin  = time.Now()
	processClock suspendClock
)

// leaseClock reads a monotonic clock that counts system suspend, during which leases keep running.
func leaseClock() time.Duration {
	now := time.Now()
	monotonic := now.Sub(clockOrigin)
	// Round(0) strips the monotonic reading, so that Sub compares wall clock times.
	wall := now.Round(0).Sub(clockOrigin)

	// The session treats zero as earlier than every reading, so the clock starts above it.
	return time.Hour + processClock.read(monotonic, wall)
}
