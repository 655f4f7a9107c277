package otellock_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fairlock.example/examples/otellock"
	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
	"go.opentelemetry.io/contrib/instrumentation/net/http/otelhttp"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
)

const (
	// timeout limits each wait for an event, and suits a loaded machine.
	timeout      = 20 * time.Second
	pollInterval = 5 * time.Millisecond
)

// A fixture is an instrumented client named "shop", with its server and the telemetry it produces.
type fixture struct {
	server  *fairlocktest.Server
	client  *fairlock.Client
	spans   *tracetest.SpanRecorder
	metrics *sdkmetric.ManualReader
	log     bytes.Buffer
}

// start replaces the global OpenTelemetry providers, so the tests cannot run in parallel.
func start(t *testing.T) *fixture {
	t.Helper()
	f := &fixture{
		server:  fairlocktest.Start(t),
		spans:   tracetest.NewSpanRecorder(),
		metrics: sdkmetric.NewManualReader(),
	}
	otel.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(f.spans)))
	otel.SetMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(f.metrics)))

	logger := slog.New(slog.NewTextHandler(&f.log, nil))
	config := fairlock.Config{Servers: f.server.Addr, Name: "shop", Logger: logger}
	client, err := otellock.New(config)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	f.client = client
	return f
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// awaitCounts waits until the histograms have exactly these counts, by name and attributes.
func (f *fixture) awaitCounts(t *testing.T, want map[string]uint64) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for {
		got := make(map[string]uint64)
		for name, point := range f.points(t) {
			got[name] = point.Count
		}
		if maps.Equal(got, want) {
			return
		}

		if time.Now().After(deadline) {
			t.Fatalf("got counts %v, want %v", got, want)
		}
		time.Sleep(pollInterval)
	}
}

// awaitWaiters waits until key has at least count waiters.
func awaitWaiters(t *testing.T, client *fairlock.Client, key string, count int) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for {
		state, err := client.Inspect(t.Context(), key)
		check(t, err)
		if state.Waiters >= count {
			return
		}

		if time.Now().After(deadline) {
			t.Fatalf("got %d waiters, want %d", state.Waiters, count)
		}
		time.Sleep(pollInterval)
	}
}

// points returns the data points of fairlock's histograms, by name and attributes.
func (f *fixture) points(t *testing.T) map[string]metricdata.HistogramDataPoint[float64] {
	var data metricdata.ResourceMetrics
	check(t, f.metrics.Collect(t.Context(), &data))

	points := make(map[string]metricdata.HistogramDataPoint[float64])
	for _, scope := range data.ScopeMetrics {
		if scope.Scope.Name != "fairlock" {
			continue
		}
		for _, m := range scope.Metrics {
			for _, point := range m.Data.(metricdata.Histogram[float64]).DataPoints {
				points[m.Name+" "+point.Attributes.Encoded(attribute.DefaultEncoder())] = point
			}
		}
	}
	return points
}

// wantSpan checks that span is an internal span with this status and these attributes. The
// attributes are sorted by name, and lack the prefix "fairlock.".
func wantSpan(t *testing.T, span sdktrace.ReadOnlySpan, status codes.Code, attributes string) {
	t.Helper()
	set := attribute.NewSet(span.Attributes()...)
	got := strings.ReplaceAll(set.Encoded(attribute.DefaultEncoder()), "fairlock.", "")
	if got != attributes || span.Status().Code != status || span.SpanKind() != trace.SpanKindInternal {
		t.Errorf("got %v span with %v and %q, want %v and %q",
			span.SpanKind(), span.Status(), got, status, attributes)
	}
}

func TestConcurrentRequestsHaveTheirOwnSpans(t *testing.T) {
	const requests = 20
	f := start(t)

	// Each request increments a counter under the lock, and records its token by its span's ID.
	var count atomic.Int64
	var tokens sync.Map
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		err := f.client.Do(r.Context(), "counter", func(ctx context.Context, lock *fairlock.Lock) error {
			// The request's span must still be current.
			tokens.Store(trace.SpanContextFromContext(ctx).SpanID(), lock.Token())
			// Without the lock, this would lose updates.
			read := count.Load()
			time.Sleep(time.Millisecond)
			count.Store(read + 1)
			return nil
		})
		if err != nil {
			t.Error(err)
		}
	})
	web := httptest.NewServer(otelhttp.NewHandler(handler, "increment"))
	defer web.Close()

	// Holding the key makes all requests wait at the same time.
	other := f.server.NewClient(t)
	gate, err := other.Acquire(t.Context(), "counter")
	check(t, err)
	var callers sync.WaitGroup
	for range requests {
		callers.Go(func() {
			response, err := http.Get(web.URL)
			if err != nil {
				t.Error(err)
				return
			}
			response.Body.Close()
		})
	}
	awaitWaiters(t, other, "counter", requests)
	check(t, gate.Release(t.Context()))
	callers.Wait()

	// Each acquire span has the token of its parent request. Deleting the token ensures that no
	// request has two spans.
	waits := 0
	for _, span := range f.spans.Ended() {
		if span.Name() == "fairlock.acquire" {
			waits++
			token, _ := tokens.LoadAndDelete(span.Parent().SpanID())
			wantSpan(t, span, codes.Unset,
				fmt.Sprint("key=counter,mode=exclusive,outcome=granted,token=", token))
		}
	}
	if waits != requests || count.Load() != requests {
		t.Errorf("got %d spans and %d updates, want %d", waits, count.Load(), requests)
	}

	f.awaitCounts(t, map[string]uint64{
		"fairlock.client.wait outcome=granted":  requests,
		"fairlock.client.hold outcome=released": requests,
	})
}

// Failed acquires appear in spans and metrics. A lost lock appears in the metrics and the log.
func TestReportsFailedAcquiresAndLostLock(t *testing.T) {
	ctx := t.Context()
	f := start(t)
	// Attributes must be valid UTF-8, and this key is not.
	const key = "k\xff"

	lock, err := f.client.Acquire(ctx, key)
	check(t, err)

	// Both calls fail, as their spans show. A failed try is not an error, but a timeout is. The
	// first span belongs to the grant above.
	const wait = 200 * time.Millisecond
	f.client.TryAcquire(ctx, key, fairlock.Shared())
	f.client.Acquire(ctx, key, fairlock.Wait(wait))
	spans := f.spans.Ended()
	wantSpan(t, spans[1], codes.Unset, "key=k\uFFFD,mode=shared,outcome=not_acquired")
	wantSpan(t, spans[2], codes.Error, "holder=shop,key=k\uFFFD,mode=exclusive,outcome=timeout")

	// Another client takes the lock away.
	_, err = f.server.NewClient(t).ForceRelease(ctx, key)
	check(t, err)
	<-lock.Context().Done()
	lock.Release(ctx)
	f.awaitCounts(t, map[string]uint64{
		"fairlock.client.wait outcome=granted":      1,
		"fairlock.client.wait outcome=not_acquired": 1,
		"fairlock.client.wait outcome=timeout":      1,
		"fairlock.client.hold outcome=taken":        1,
	})

	// The histogram is in seconds. The bounds allow for rounding and a slow machine, and exclude
	// every other unit.
	seconds := f.points(t)["fairlock.client.wait outcome=timeout"].Sum
	if seconds < 0.95*wait.Seconds() || seconds > 100*wait.Seconds() {
		t.Errorf("got a wait of %v s, want %v", seconds, wait)
	}

	// The loss is logged before the hold is recorded, so the log already has it.
	f.client.Close()
	log := f.log.String()
	if !strings.Contains(log, "event=lock_lost") || strings.Contains(log, "level=DEBUG") {
		t.Errorf("got this log, want the loss and no debug records:\n%s", log)
	}
}
