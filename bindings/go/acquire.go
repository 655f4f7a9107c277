package fairlock

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"fairlock.example/fairlock/internal/core"
)

// Do acquires the lock on key, calls fn, and releases the lock once fn has returned or panicked.
// It is [Client.Acquire] followed by [Lock.Do], and has the errors of both.
func (c *Client) Do(
	ctx context.Context, key string, fn func(context.Context, *Lock) error, options ...Option,
) error {
	return c.DoAll(ctx, []string{key}, fn, options...)
}

// DoAll is like [Client.Do], for a lock set. See [Client.AcquireAll].
func (c *Client) DoAll(
	ctx context.Context, keys []string, fn func(context.Context, *Lock) error, options ...Option,
) error {
	return c.do(ctx, keys, options, waitForKeys, fn)
}

// Acquire acquires the lock on key, and waits in FIFO order while it is held. The caller must
// release the lock. Prefer [Client.Do], which does so.
//
// The context bounds only the wait. If it ends, the request leaves the queue, and a grant that was
// on its way is released. The error then matches the context's error. If a deadline passes during
// the wait, it also matches [ErrWaitTimeout], or [ErrConnectionFailed] if no server is reachable.
//
// See "Locks" in docs/semantics.md.
func (c *Client) Acquire(ctx context.Context, key string, options ...Option) (*Lock, error) {
	return c.AcquireAll(ctx, []string{key}, options...)
}

// AcquireAll is like [Client.Acquire], for 1 to 1,024 keys. The options apply to each key.
//
// The keys are sorted and acquired in that order, so sets cannot deadlock with each other. If the
// call fails, the earlier keys are released. The lock is lost if any of its keys is. See "Lock
// sets" in docs/semantics.md.
func (c *Client) AcquireAll(ctx context.Context, keys []string, options ...Option) (*Lock, error) {
	return newLock(c.acquire(ctx, keys, options, waitForKeys))
}

// TryAcquire is like [Client.Acquire], but reports false instead of waiting for a held key.
func (c *Client) TryAcquire(
	ctx context.Context, key string, options ...Option,
) (lock *Lock, ok bool, err error) {
	return c.TryAcquireAll(ctx, []string{key}, options...)
}

// TryAcquireAll is like [Client.AcquireAll], but reports false instead of waiting for a held key.
func (c *Client) TryAcquireAll(
	ctx context.Context, keys []string, options ...Option,
) (lock *Lock, ok bool, err error) {
	lock, err = newLock(c.acquire(ctx, keys, options, request{
		submit: func(m *core.Module) int64 { return m.Xacquire(toFlag(false)) },
	}))
	if errors.Is(err, ErrWaitTimeout) {
		return nil, false, nil
	}
	return lock, err == nil, err
}

// Attach takes over a lock that another process has passed on with [Lock.Detach]. The lock gets a
// new, higher token and a new lease, so only one Attach of a token succeeds. The others fail with
// [ErrLockLost]. Only [Lease], [KeepAlive] and [MaxHold] apply.
//
// If the context ends, the key stays held until its lease expires. See "Detach and attach" in
// docs/semantics.md.
func (c *Client) Attach(
	ctx context.Context, key string, token uint64, options ...Option,
) (*Lock, error) {
	return newLock(c.acquire(ctx, []string{key}, options, request{
		submit: func(m *core.Module) int64 { return m.Xattach(int64(token)) },
	}))
}

// A request is a way to obtain a grant for the keys and options that the session has been given.
type request struct {
	submit func(*core.Module) int64
	queues bool
	// scoped keeps Close from releasing the lock between its grant and the start of its scope.
	scoped bool
}

var waitForKeys = request{
	submit: func(m *core.Module) int64 { return m.Xacquire(toFlag(true)) },
	queues: true,
}

func (c *Client) acquire(
	ctx context.Context, keys []string, options []Option, request request,
) (*grant, error) {
	logged := c.config.logger().Enabled(ctx, slog.LevelDebug)
	r := c.call(ctx, func(m *core.Module) int64 {
		for _, key := range keys {
			m.Xadd_key(pass(m, key))
		}
		for _, option := range options {
			if option.apply != nil {
				option.apply(m)
			}
		}
		if logged {
			m.Xset_log()
		}
		if request.scoped {
			m.Xset_scoped()
		}
		return request.submit(m)
	})
	if r.grant != nil && ctx.Err() != nil {
		r.grant.forget((*core.Module).Xdiscard_lock)
		r = result{err: ctx.Err(), interrupted: &Error{Key: r.grant.keys[0]}}
	}
	if request.queues && r.interrupted != nil && r.err == context.DeadlineExceeded {
		key := r.interrupted.Key
		message := fmt.Sprintf("%v while waiting for lock %q", r.err, key)
		return nil, &Error{
			Key: key, Retryable: true, kind: ErrWaitTimeout, message: message, cause: r.err,
		}
	}
	return r.grant, r.err
}

func (c *Client) do(
	ctx context.Context, keys []string, options []Option, request request,
	fn func(context.Context, *Lock) error,
) error {
	if fn == nil {
		return invalidArgument("the function is nil")
	}
	request.scoped = true
	g, err := c.acquire(ctx, keys, options, request)
	if err != nil {
		return err
	}
	// A scope always releases its lock, so it needs no cleanup.
	return (&Lock{grant: g}).Do(ctx, fn)
}
