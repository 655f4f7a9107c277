package fairlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
)

// An Outcome says how an acquire ended. The values are those of the log's acquire record.
type Outcome string

const (
	// OutcomeGranted means that the caller has the lock.
	OutcomeGranted Outcome = "granted"
	// OutcomeNotAcquired means that a try, or a call with a past [Deadline], found the key held.
	OutcomeNotAcquired Outcome = "not_acquired"
	// OutcomeTimeout means that the server reported the key as held when the wait ended, whether by
	// [Wait], by [Deadline] or by the context's deadline.
	OutcomeTimeout Outcome = "timeout"
	// OutcomeCancelled means that the context ended without such a report, or the client was closed.
	OutcomeCancelled Outcome = "cancelled"
	// OutcomeFailed means any other error, such as an outage or a refusal.
	OutcomeFailed Outcome = "failed"
)

// An AcquireResult describes the end of an acquire to [Config.TraceAcquire].
type AcquireResult struct {
	// Key is the key that was passed to TraceAcquire, unless the call's error names another key of
	// the set.
	Key     string
	Outcome Outcome
	// Token is the fencing token of Key for [OutcomeGranted], and otherwise 0.
	Token uint64
	// Holder is the name of the holder's client for [OutcomeTimeout], if the server reported it.
	Holder string
	// Err is the call's error for [OutcomeTimeout] and [OutcomeFailed], and otherwise nil.
	Err error
}

// startTrace calls Config.TraceAcquire, and returns the function that reports the acquire's result.
func (c *Client) startTrace(ctx context.Context, key string, options []Option) func(AcquireResult) {
	mode := ModeExclusive
	for _, option := range options {
		mode = cmp.Or(option.mode, mode)
	}

	var end func(AcquireResult)
	c.runHook(func() { end = c.trace(ctx, key, mode) })

	return func(result AcquireResult) {
		if end != nil {
			c.runHook(func() { end(result) })
		}
	}
}

// acquireResult describes the end of an acquire whose smallest key is key.
func acquireResult(key string, kind acquireKind, g *grant, err error) AcquireResult {
	if err == nil {
		return AcquireResult{Key: key, Outcome: OutcomeGranted, Token: g.tokens[0]}
	}
	if kind.isTry && errors.Is(err, ErrWaitTimeout) {
		return AcquireResult{Key: key, Outcome: OutcomeNotAcquired}
	}

	details, ok := errors.AsType[*Error](err)
	if !ok {
		// The only other errors are those of the context.
		return AcquireResult{Key: key, Outcome: OutcomeCancelled}
	}

	result := AcquireResult{
		Key:     cmp.Or(details.Key, key),
		Outcome: cmp.Or(details.outcome, OutcomeFailed),
	}
	if result.Outcome == OutcomeTimeout || result.Outcome == OutcomeFailed {
		result.Err = err
	}
	if result.Outcome == OutcomeTimeout && details.Holder != nil {
		result.Holder = details.Holder.Name
	}
	return result
}

// runHook calls a tracing function of the application, and logs a panic instead of propagating it.
// A panic after the grant would keep the caller from receiving the lock, and so from releasing it.
func (c *Client) runHook(hook func()) {
	defer func() {
		cause := recover()
		if cause == nil {
			return
		}

		if s, err := c.currentSession(); err == nil {
			message := fmt.Sprintf("TraceAcquire panicked: %q", fmt.Sprint(cause))
			s.logs.add(slog.LevelError, message, slog.String("event", "trace_failed"))
		}
	}()
	hook()
}
