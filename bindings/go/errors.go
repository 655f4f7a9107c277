package fairlock

import (
	"context"
	"errors"
	"fmt"
)

// The kinds of errors. Test for them with [errors.Is].
var (
	// ErrWaitTimeout means that others held the key until the wait ended. The request has left the
	// queue.
	ErrWaitTimeout = errors.New("fairlock: wait timed out")
	// ErrConnectionFailed means that no active server was reachable.
	ErrConnectionFailed = errors.New("fairlock: connection failed")
	// ErrRefused means that the server rejected the request. [Error.Code] has the reason.
	ErrRefused = errors.New("fairlock: request refused")
	// ErrLockLost means that another client may hold the lock. [Error.Reason] has the cause.
	// Release the lock anyway, or its key can stay held until the lease expires. [Client.Do] does
	// that.
	ErrLockLost = errors.New("fairlock: lock lost")
	// ErrReleased means that the application has released or detached the lock.
	ErrReleased = errors.New("fairlock: lock was released or detached")
	// ErrReleaseUnconfirmed means that no server confirmed a release within 5 s. The client sends
	// it again when it next reaches one.
	ErrReleaseUnconfirmed = errors.New("fairlock: release was not confirmed")
	// ErrStaleToken means that the fence table has recorded a higher token, so the lock is lost.
	ErrStaleToken = errors.New("fairlock: stale fencing token")
	// ErrInvalidArgument means that an argument or option is invalid. The call had no effect.
	ErrInvalidArgument = errors.New("fairlock: invalid argument")
	// ErrClosed means that the client is closed.
	ErrClosed = errors.New("fairlock: client is closed")

	// errCancelled is replaced with the reason for the cancellation before a call returns.
	errCancelled = errors.New("fairlock: call cancelled")
)

// A LostReason says why a lock was lost. See "Leases" in docs/semantics.md.
type LostReason string

const (
	// LostExpired means that the lease reached its last eighth and was not being renewed.
	LostExpired LostReason = "expired"
	// LostUnconfirmed means that no server confirmed a renewal in time.
	LostUnconfirmed LostReason = "unconfirmed"
	// LostTaken means that the server or the fence rejects the token, as after an eviction, a
	// forced release or a split brain. The key may stay held until the lock is released.
	LostTaken LostReason = "taken"
	// LostClosed means that a leader's client was closed. The key stays held until the leader
	// resigns.
	LostClosed LostReason = "closed"
)

// An Error has the details of a failure. It matches one of the package's error variables, and wraps
// any network, TLS or context error that caused it.
//
// A fake in a test can return its own:
//
//	&fairlock.Error{Kind: fairlock.ErrLockLost, Reason: fairlock.LostTaken}
type Error struct {
	// Kind is the error variable that this error matches, such as [ErrLockLost]. Test for it with
	// [errors.Is].
	Kind error
	// Key is the key concerned, if any, without the client's namespace.
	Key string
	// Code is the server's code for [ErrRefused], such as "auth", "denied" or "busy".
	Code string
	// Reason is set for [ErrLockLost].
	Reason LostReason
	// Holder is the key's holder for [ErrWaitTimeout], chosen as in [KeyState]. It is nil if the
	// server did not name one.
	Holder *Holder
	// Position is the request's last position in the queue, starting at 1, or 0 if unknown.
	Position int
	// Retryable reports whether the same call may succeed later.
	Retryable bool

	message string
	cause   error
	// outcome is what the trace reports for an acquire that ends with this error. Empty means
	// OutcomeFailed.
	outcome Outcome
}

func (e *Error) Error() string {
	if e.message == "" && e.Kind != nil {
		return e.Kind.Error()
	}
	return "fairlock: " + e.message
}

// Is reports whether target is the kind of the error, such as [ErrLockLost].
func (e *Error) Is(target error) bool { return target == e.Kind }

// Unwrap returns the cause of the error, if any.
func (e *Error) Unwrap() error { return e.cause }

// withContext returns an error like e that also matches ctx.Err(). The context must have ended.
func (e *Error) withContext(ctx context.Context) *Error {
	if errors.Is(e, ctx.Err()) {
		return e
	}

	err := *e
	err.message = fmt.Sprintf("%v: %s", ctx.Err(), e.message)
	err.cause = errors.Join(ctx.Err(), e.cause)
	return &err
}

// invalidArgument formats an ErrInvalidArgument. An operand of %w becomes its cause.
func invalidArgument(format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{Kind: ErrInvalidArgument, message: err.Error(), cause: errors.Unwrap(err)}
}

func lockLost(key string, reason LostReason, detail string) *Error {
	message := fmt.Sprintf("lock lost: %s (key %q)", detail, key)
	return &Error{Key: key, Reason: reason, Kind: ErrLockLost, message: message}
}
