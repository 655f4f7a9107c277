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
	"go.opentelemetry.io/otel/trace"
)

// New is like [fairlock.New], and adds the span fairlock.acquire and the histograms
// fairlock.client.wait and fairlock.client.hold. It replaces config.TraceAcquire. The logger's
// level still applies.
func New(config fairlock.Config) (*fairlock.Client, error) {
	wait, waitErr := newHistogram("fairlock.client.wait", "Time spent waiting for a lock")
	hold, holdErr := newHistogram("fairlock.client.hold", "Time for which a lock was held")
	if err := errors.Join(waitErr, holdErr); err != nil {
		return nil, err
	}
	config.TraceAcquire = traceAcquire
	config.Logger = slog.New(metricsHandler{
		logger:     config.Logger,
		histograms: map[string]metric.Float64Histogram{"acquire": wait, "release": hold},
	})
	return fairlock.New(config)
}

func traceAcquire(ctx context.Context, key string, mode fairlock.Mode) func(fairlock.AcquireResult) {
	_, span := otel.Tracer("fairlock").Start(ctx, "fairlock.acquire",
		trace.WithAttributes(keyAttribute(key), attribute.String("fairlock.mode", string(mode))))
	return func(result fairlock.AcquireResult) {
		defer span.End()
		outcome := attribute.String("fairlock.outcome", string(result.Outcome))
		span.SetAttributes(keyAttribute(result.Key), outcome)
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

func keyAttribute(key string) attribute.KeyValue {
	return attribute.String("fairlock.key", strings.ToValidUTF8(key, "\uFFFD"))
}

func newHistogram(name, description string) (metric.Float64Histogram, error) {
	return otel.Meter("fairlock").Float64Histogram(name,
		metric.WithDescription(description),
		metric.WithUnit("s"),
		metric.WithExplicitBucketBoundaries(
			0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300))
}

// A metricsHandler records the durations in the client's log records, and passes the records on.
type metricsHandler struct {
	logger     *slog.Logger // nil for the default logger
	histograms map[string]metric.Float64Histogram
}

// Enabled makes the client create the acquire and release records, which are at the debug level.
func (metricsHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h metricsHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return metricsHandler{slog.New(h.next().WithAttrs(attrs)), h.histograms}
}

func (h metricsHandler) WithGroup(name string) slog.Handler {
	return metricsHandler{slog.New(h.next().WithGroup(name)), h.histograms}
}

func (h metricsHandler) next() slog.Handler { return cmp.Or(h.logger, slog.Default()).Handler() }

func (h metricsHandler) Handle(ctx context.Context, record slog.Record) error {
	values := make(map[string]slog.Value)
	for attr := range record.Attrs {
		values[attr.Key] = attr.Value
	}
	if histogram, ok := h.histograms[values["event"].String()]; ok {
		// Keys are not attributes, because their number has no bound.
		outcome := attribute.String("outcome", values["outcome"].String())
		histogram.Record(ctx, values["duration"].Duration().Seconds(), metric.WithAttributes(outcome))
	}
	if !h.next().Enabled(ctx, record.Level) {
		return nil
	}
	return h.next().Handle(ctx, record)
}
