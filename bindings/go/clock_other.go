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
	// The session takes zero for a time before every reading.
	return time.Hour + processClock.read(now.Sub(clockOrigin), now.Round(0).Sub(clockOrigin))
}
