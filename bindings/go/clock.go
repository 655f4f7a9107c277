package fairlock

import (
	"sync"
	"time"
)

// minSuspend is the smallest gap between the two clocks that counts as a suspend. Smaller ones come
// from reading them at different moments, and from time synchronization.
const minSuspend = 100 * time.Millisecond

// A suspendClock adds the time that the system was suspended to Go's monotonic clock. It is for
// systems on which the standard library cannot read a clock that counts suspend.
//
// It treats a forward jump of the wall clock as a suspend. If the jump was really an adjustment of
// the wall clock, the client considers its leases expired too early, which is safe.
type suspendClock struct {
	mu sync.Mutex
	// offset is the wall clock minus the monotonic clock at the last reading.
	offset time.Duration
	// suspended is the sum of the jumps so far.
	suspended time.Duration
}

// read returns monotonic plus the total time suspended, including any jump since the last call. Its
// arguments are the current readings of the two clocks, measured from the same origin.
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
