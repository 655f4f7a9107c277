package fairlock_test

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

// A span is one traced acquire: the arguments of TraceAcquire, and the result passed at its end.
type span struct {
	ctx      context.Context
	startKey string
	mode     fairlock.Mode
	fairlock.AcquireResult
}

// A tracedClient records the spans and the debug log of its client.
type tracedClient struct {
	*fairlock.Client
	spans chan span
	logs  recorder
}

func newTracedClient(t *testing.T, config fairlock.Config) tracedClient {
	// The hook runs on the goroutine of the acquire, so the channel must never be full.
	c := tracedClient{spans: make(chan span, 100), logs: newRecorder()}
	config.Logger = c.logs.logger(slog.LevelDebug)
	config.TraceAcquire = func(
		ctx context.Context, key string, mode fairlock.Mode,
	) func(fairlock.AcquireResult) {
		return func(result fairlock.AcquireResult) {
			c.spans <- span{ctx: ctx, startKey: key, mode: mode, AcquireResult: result}
		}
	}
	c.Client = newClient(t, config)
	return c
}

// takeSpan returns the only span that has ended since the last call.
func (c tracedClient) takeSpan(t *testing.T) span {
	t.Helper()
	wantEqual(t, len(c.spans), 1)
	return <-c.spans
}

// wantOutcome checks the outcome of both the span and the acquire record, and returns the span.
func (c tracedClient) wantOutcome(t *testing.T, want fairlock.Outcome) span {
	t.Helper()
	s := c.takeSpan(t)
	wantEqual(t, s.Outcome, want)

	wantsError := want == fairlock.OutcomeTimeout || want == fairlock.OutcomeFailed
	wantEqual(t, s.Err != nil, wantsError)
	wantsToken := want == fairlock.OutcomeGranted
	wantEqual(t, s.Token != 0, wantsToken)

	wantText(t, c.logs.await(t, "acquire"), "outcome="+string(want))
	return s
}

func TestTraceEndsBeforeTheLockedWork(t *testing.T) {
	t.Parallel()
	client := newTracedClient(t, fairlock.Config{Namespace: t.Name()}) // on the server of TestMain

	for mode, options := range map[fairlock.Mode][]fairlock.Option{
		fairlock.ModeExclusive: nil,
		fairlock.ModeShared:    {fairlock.Shared(), fairlock.Lease(time.Hour)},
		fairlock.ModePermit:    {fairlock.Limit(3), fairlock.Weight(2)},
	} {
		// The span has the smallest key of the set.
		keys := []string{"b", "a"}
		err := client.DoAll(t.Context(), keys, func(_ context.Context, lock *fairlock.Lock) error {
			token, _ := lock.TokenFor("a")
			result := fairlock.AcquireResult{Key: "a", Outcome: fairlock.OutcomeGranted, Token: token}
			want := span{ctx: t.Context(), startKey: "a", mode: mode, AcquireResult: result}
			wantEqual(t, client.takeSpan(t), want)
			return nil
		}, options...)
		wantError(t, err, nil)
	}
	wantEqual(t, len(client.spans), 0)
}

func TestTraceAndLogReportTheSameOutcome(t *testing.T) {
	t.Parallel()
	// The waits are empirical margins, which give the client time to receive the server's reply or
	// to notice the outage.
	const shortWait = 300 * time.Millisecond
	const longWait = time.Second

	// The key "k" stays held throughout, and RetryFor outlasts the test.
	ctx := t.Context()
	server := fairlocktest.Start(t)
	holder := newClient(t, fairlock.Config{Servers: server.Addr, Name: "holder"})
	held := must(holder.Acquire(ctx, "k", fairlock.Lease(time.Hour)))(t)
	held.Detach()
	config := fairlock.Config{Servers: server.Addr, RetryFor: time.Hour}
	client := newTracedClient(t, config)

	// A free key is granted.
	lock, _, _ := client.TryAcquire(ctx, "free")
	wantEqual(t, client.wantOutcome(t, fairlock.OutcomeGranted).Token, lock.Token())
	wantError(t, lock.Release(ctx), nil)

	// A try and a deadline that has passed do not wait, so neither is a timeout.
	client.TryAcquireAll(ctx, []string{"k", "a"})
	wantEqual(t, client.wantOutcome(t, fairlock.OutcomeNotAcquired).Key, "a")
	client.Acquire(ctx, "k", fairlock.Deadline(time.Now()))
	wantEqual(t, client.wantOutcome(t, fairlock.OutcomeNotAcquired).Holder, "")

	// A span starts with the first key, and ends with the key that caused the timeout.
	_, err := client.AcquireAll(ctx, []string{"k", "a"}, fairlock.Wait(longWait))
	s := client.wantOutcome(t, fairlock.OutcomeTimeout)
	wantEqual(t, s.startKey, "a")
	wantEqual(t, s.AcquireResult, fairlock.AcquireResult{
		Key: "k", Outcome: fairlock.OutcomeTimeout, Holder: "holder", Err: err,
	})

	// The context's deadline is a timeout too. On a busy machine, the server's reply can miss the
	// grace period after the deadline. That counts as a cancellation, so try again.
	for start := time.Now(); ; {
		doWithin(client.Client, shortWait, "k")
		outcome := client.takeSpan(t).Outcome
		wantText(t, client.logs.await(t, "acquire"), "outcome="+string(outcome))

		if outcome == fairlock.OutcomeTimeout {
			break
		}
		if time.Since(start) > timeout {
			t.Fatalf("got outcome %q, want a timeout", outcome)
		}
	}

	// The caller cancels a wait.
	awaitWaiters(t, holder, "k", 0)
	cancellable, cancel := context.WithCancel(ctx)
	done := acquireLater(cancellable, client.Client, "k")
	awaitWaiters(t, holder, "k", 1)
	cancel()
	receive(t, done)
	client.wantOutcome(t, fairlock.OutcomeCancelled)

	// Closing the client cancels a wait.
	awaitWaiters(t, holder, "k", 0)
	done = acquireLater(ctx, client.Client, "k")
	awaitWaiters(t, holder, "k", 1)
	client.Close()
	receive(t, done)
	client.wantOutcome(t, fairlock.OutcomeCancelled)

	// A call on the closed client is traced as cancelled too.
	client.Acquire(ctx, "k")
	wantEqual(t, client.takeSpan(t).Outcome, fairlock.OutcomeCancelled)

	// An outage is a failure.
	server.Kill()
	client = newTracedClient(t, config)
	client.Acquire(ctx, "k", fairlock.Wait(shortWait))
	wantError(t, client.wantOutcome(t, fairlock.OutcomeFailed).Err, fairlock.ErrConnectionFailed)

	// If the caller cancels during the outage, the outcome is the cancellation.
	cancellable, cancel = context.WithCancel(ctx)
	time.AfterFunc(longWait, cancel)
	_, err = client.Acquire(cancellable, "k")
	wantError(t, err, context.Canceled, fairlock.ErrConnectionFailed)
	client.wantOutcome(t, fairlock.OutcomeCancelled)
}

func TestCampaignsAttachAndEmptySetsAreNotTraced(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	client := newTracedClient(t, fairlock.Config{Namespace: t.Name()}) // on the server of TestMain

	wantError(t, client.Election("e").Lead(ctx, "me", nothing), nil)

	leadership := must(client.Election("e").Campaign(ctx, "me"))(t)
	token := leadership.Detach()
	attached := must(client.Attach(ctx, "e", token))(t)
	wantError(t, attached.Release(ctx), nil)

	wantError(t, client.DoAll(ctx, nil, nothing), fairlock.ErrInvalidArgument)

	wantEqual(t, len(client.spans), 0)
}

func TestPanicInTraceDoesNotAffectTheLock(t *testing.T) {
	t.Parallel()
	logs := newRecorder()
	client := newClient(t, fairlock.Config{
		Namespace: t.Name(), // on the server of TestMain
		Logger:    logs.logger(slog.LevelWarn),
		TraceAcquire: func(_ context.Context, key string, _ fairlock.Mode) func(fairlock.AcquireResult) {
			// The key selects where the hook panics. For any other key, it returns no end function.
			switch key {
			case "start":
				panic("at the start")
			case "end":
				return func(fairlock.AcquireResult) { panic("at the end") }
			}
			return nil
		},
	})

	for _, key := range []string{"no end", "start", "end"} {
		wantError(t, client.Do(t.Context(), key, nothing), nil)
		wantEqual(t, must(client.Locked(t.Context(), key))(t), false)
	}

	wantText(t, logs.await(t, "trace_failed"), "at the start")
	wantText(t, logs.await(t, "trace_failed"), "at the end")
}
