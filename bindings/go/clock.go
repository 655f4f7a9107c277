package fairlock

import (
	"sync"
	"time"
)

// minSuspend is the smallest gap between the two clocks that counts as a suspend. Smaller ones come
// from reading them at different moments, and from time synchronization.
const minSuspend = 100 * time.Millisecond

// A suspendClock adds the time that the system was suspended to Go's monotonic clock, where the
// standard library cannot read a clock that includes it. It takes a forward jump of the wall clock
// for a suspend. If someone has set the clock instead, leases end early for the client, which is
// safe.
type suspendClock struct {
	mu sync.Mutex
	// offset is the wall clock minus the monotonic clock at the last reading.
	offset time.Duration
	// suspended is the sum of the jumps so far.
	suspended time.Duration
}

// read takes the readings of both clocks, from one origin.
func (c *suspendClock) read(monotonic, wall time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()

	offset := wall - monotonic
	if jump := offset - c.offset; jump >= minSuspend {
		c.suspended += jump
	}
	c.offset = offset

	return monotonic + c.suspended
}
