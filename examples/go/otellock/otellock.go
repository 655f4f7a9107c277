// Package otellock reports waits for locks to OpenTelemetry's global providers.
package otellock

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"strconv"
	"strings"

	"fairlock.example/fairlock"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
)

// New is like [fairlock.New], and adds the span fairlock.acquire and the histograms fairlock.wait
// and fairlock.hold. The logger receives the same records as without them.
func New(config fairlock.Config) (*fairlock.Client, error) {
	wait, waitErr := newHistogram("fairlock.wait", "Time spent waiting for a lock")
	hold, holdErr := newHistogram("fairlock.hold", "Time for which a lock was held")
	if err := errors.Join(waitErr, holdErr); err != nil {
		return nil, err
	}
	config.TraceAcquire = traceAcquire
	config.Logger = slog.New(timer{
		Handler:    cmp.Or(config.Logger, slog.Default()).Handler(),
		histograms: map[string]metric.Float64Histogram{"acquire": wait, "release": hold},
	})
	return fairlock.New(config)
}

func traceAcquire(ctx context.Context, _ string, mode fairlock.Mode) func(fairlock.AcquireResult) {
	_, span := otel.Tracer("fairlock").Start(ctx, "fairlock.acquire")
	return func(result fairlock.AcquireResult) {
		defer span.End()
		span.SetAttributes(
			attribute.String("fairlock.key", strings.ToValidUTF8(result.Key, "\uFFFD")),
			attribute.String("fairlock.mode", string(mode)),
			attribute.String("fairlock.outcome", string(result.Outcome)),
		)
		if result.Token != 0 {
			span.SetAttributes(attribute.String("fairlock.token", strconv.FormatUint(result.Token, 10)))
		}
		if result.Holder != "" {
			span.SetAttributes(attribute.String("fairlock.holder", result.Holder))
		}
		if result.Err != nil {
			span.SetStatus(codes.Error, result.Err.Error())
		}
	}
}

func newHistogram(name, description string) (metric.Float64Histogram, error) {
	return otel.Meter("fairlock").Float64Histogram(name,
		metric.WithDescription(description),
		metric.WithUnit("s"),
		metric.WithExplicitBucketBoundaries(
			0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300))
}

// A timer is a log handler that records the durations of events. The client derives no other
// handlers from it, so it does not override WithAttrs and WithGroup.
type timer struct {
	slog.Handler
	histograms map[string]metric.Float64Histogram
}

// Enabled makes the client create the acquire and release records, which are at the debug level.
func (timer) Enabled(context.Context, slog.Level) bool { return true }

func (t timer) Handle(ctx context.Context, record slog.Record) error {
	values := make(map[string]slog.Value)
	for attr := range record.Attrs {
		values[attr.Key] = attr.Value
	}
	if histogram, ok := t.histograms[values["event"].String()]; ok {
		// Keys are not attributes, because their number has no bound.
		outcome := attribute.String("outcome", values["outcome"].String())
		histogram.Record(ctx, values["duration"].Duration().Seconds(), metric.WithAttributes(outcome))
	}
	if !t.Handler.Enabled(ctx, record.Level) {
		return nil
	}
	return t.Handler.Handle(ctx, record)
}
