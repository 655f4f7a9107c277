// Package fairlock is a client for the fairlock distributed lock server. Locks are granted in FIFO
// order, expire by lease and carry a fencing token.
//
// Create one [Client] for the process, and run each critical section with [Client.Do]:
//
//	err := client.Do(ctx, "order:42", func(ctx context.Context, lock *fairlock.Lock) error {
//		return save(ctx, lock.Token())
//	})
//
// A lock is renewed until it is released, unless it has a [Lease]. It can still be lost, for
// example during a network partition. The function's context then ends, and Do returns an error
// that matches [ErrLockLost]. A paused process learns of a loss too late, so the resource that the
// lock protects must check the fencing token; see [fairlock.example/fairlock/sqlfence] and
// [Lock.FenceSQL].
//
// Keys are strings of 1 to 512 arbitrary bytes. Locks are not reentrant: every acquire waits for
// its own grant, also within one client.
//
// # Errors
//
// Every call that contacts a server can fail with [ErrInvalidArgument], [ErrConnectionFailed],
// [ErrRefused], [ErrClosed] or the error of its context. Test for them with [errors.Is], and use
// [errors.As] with an [*Error] for details. If a context ends a call while the client knows of an
// outage, the error matches both the context's error and ErrConnectionFailed.
//
// The module contains the specification, which this documentation cites as docs/semantics.md.
package fairlock
