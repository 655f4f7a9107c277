// Adds waits for locks to the application's OpenTelemetry traces and metrics.

import { subscribe, tracingChannel } from 'node:diagnostics_channel'
import { SpanStatusCode, diag, metrics, trace } from '@opentelemetry/api'

const BUCKETS = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300]

// An exception from a subscriber would end the process.
const guarded = (subscriber) => (message) => {
  try {
    subscriber(message)
  } catch (error) {
    diag.error('cannot record the telemetry of a lock', error)
  }
}

/** Call this once. */
export function traceLocks() {
  const tracer = trace.getTracer('fairlock')
  const spans = new WeakMap()
  tracingChannel('fairlock:acquire').subscribe({
    start: guarded((acquire) => {
      const attributes = { 'fairlock.key': acquire.key, 'fairlock.mode': acquire.mode }
      spans.set(acquire, tracer.startSpan('fairlock.acquire', { attributes }))
    }),
    asyncEnd: guarded((acquire) => {
      const { key, outcome, result, error } = acquire
      const span = spans.get(acquire)
      if (span === undefined) return
      span.setAttributes({ 'fairlock.key': key, 'fairlock.outcome': outcome })
      if (outcome === 'granted') span.setAttribute('fairlock.token', `${result.token}`)
      if (outcome === 'timeout' || outcome === 'failed') {
        if (error.holder?.name) span.setAttribute('fairlock.holder', error.holder.name)
        span.setStatus({ code: SpanStatusCode.ERROR, message: error.message })
      }
      span.end()
    }),
  })
}

/** Call this once, after the SDK has started. A meter that is created earlier records nothing. */
export function measureLocks() {
  const meter = metrics.getMeter('fairlock')
  const options = { unit: 's', advice: { explicitBucketBoundaries: BUCKETS } }
  const histogram = (name, description) => meter.createHistogram(name, { ...options, description })
  const histograms = {
    acquire: histogram('fairlock.client.wait', 'Time spent waiting for a lock'),
    release: histogram('fairlock.client.hold', 'Time for which a lock was held'),
  }
  const record = ({ event, durationMs, outcome }) =>
    histograms[event].record(durationMs / 1000, { outcome })
  subscribe('fairlock:locks', guarded(record))
}
