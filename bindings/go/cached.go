package fairlock

import (
	"context"
	"errors"
	"sync"
	"time"
)

// errStillLoading means that refresh has stopped waiting for a load, because the load was slow or
// the context has ended.
var errStillLoading = errors.New("timed out")

// cached keeps the last value that load has returned without an error. At most one load runs at a
// time, so a file system or name server that hangs blocks only one goroutine.
type cached[T any] struct {
	load func() (T, error)

	mu       sync.Mutex
	value    T
	hasValue bool
	// err is the error of the latest load that has returned.
	err error
	// loaded is closed when the running load returns. It is nil if there is none.
	loaded    chan struct{}
	startedAt time.Time
}

// last returns the last value without waiting, or the zero value if there is none.
func (c *cached[T]) last() T {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.value
}

// wait returns the last value once the running load, if any, has returned or ctx has ended.
func (c *cached[T]) wait(ctx context.Context) T {
	c.mu.Lock()
	loaded := c.loaded
	c.mu.Unlock()

	if loaded != nil {
		select {
		case <-loaded:
		case <-ctx.Done():
		}
	}
	return c.last()
}

// refresh starts a load, or joins the running load, and returns the new value. If the load fails,
// refresh returns the last value with the error.
//
// It stops waiting and returns the last value with errStillLoading if ctx ends, or if there is a
// last value and the load has been running for longer than patience. The load then continues in the
// background.
func (c *cached[T]) refresh(ctx context.Context, patience time.Duration) (T, error) {
	c.mu.Lock()
	if c.loaded == nil {
		c.loaded = make(chan struct{})
		c.startedAt = time.Now()
		go c.run()
	}

	loaded := c.loaded
	var slow <-chan time.Time
	if c.hasValue {
		slow = time.After(patience - time.Since(c.startedAt))
	}
	c.mu.Unlock()

	select {
	case <-loaded:
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.value, c.err
	case <-slow:
	case <-ctx.Done():
	}
	return c.last(), errStillLoading
}

// run performs one load, and wakes the goroutines that wait for it.
func (c *cached[T]) run() {
	value, err := c.load()

	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	if err == nil {
		c.value = value
		c.hasValue = true
	}

	close(c.loaded)
	c.loaded = nil
}
