'use strict'

// Documented in opentelemetry.d.ts.

const { channel, tracingChannel } = require('node:diagnostics_channel')
const { SpanStatusCode, diag, metrics, trace } = require('@opentelemetry/api')
const { version } = require('./package.json')

/** The upper bounds of the histograms' buckets, in seconds. */
const BUCKETS = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300]

const acquires = tracingChannel('fairlock:acquire')
const records = channel('fairlock:locks')

/** The functions that undo `instrument`. */
const stops = []

function instrument({ tracerProvider, meterProvider } = {}) {
  uninstrument()
  stops.push(startTracing(tracerProvider), startMeasuring(meterProvider))
}

function uninstrument() {
  for (const stop of stops.splice(0)) stop()
}

/** Returns a function that stops the tracing. Spans that have started still end after that. */
function startTracing(tracerProvider) {
  const spans = new Map()
  let stopped = false

  const onStart = guarded((acquire) => {
    const tracer = (tracerProvider ?? trace).getTracer('fairlock', version)
    const attributes = { 'fairlock.key': acquire.key, 'fairlock.mode': acquire.mode }
    spans.set(acquire, tracer.startSpan('fairlock.acquire', { attributes }))
  })

  const onEnd = guarded((acquire) => {
    // There is no span if the acquire started before `instrument`, or if the tracer threw.
    if (!spans.has(acquire)) return

    const span = spans.get(acquire)
    spans.delete(acquire)

    // After a stop, `onEnd` stays subscribed only until the last span has ended. Unsubscribe in a
    // microtask, because doing so during a message can make Node.js skip the next subscriber.
    if (stopped) queueMicrotask(unsubscribeIfIdle)

    endSpan(span, acquire)
  })

  function unsubscribeIfIdle() {
    if (spans.size === 0) acquires.asyncEnd.unsubscribe(onEnd)
  }

  acquires.start.subscribe(onStart)
  acquires.asyncEnd.subscribe(onEnd)
  return () => {
    stopped = true
    acquires.start.unsubscribe(onStart)
    unsubscribeIfIdle()
  }
}

function endSpan(span, { key, outcome, result, error }) {
  span.setAttributes({ 'fairlock.key': key, 'fairlock.outcome': outcome })
  if (outcome === 'granted') span.setAttribute('fairlock.token', `${result.token}`)

  if (outcome === 'timeout' || outcome === 'failed') {
    if (error.holder?.name) span.setAttribute('fairlock.holder', error.holder.name)
    span.setStatus({ code: SpanStatusCode.ERROR, message: error.message })
  }

  span.end()
}

/** Returns a function that stops the measuring. */
function startMeasuring(meterProvider) {
  const histograms = new WeakMap()
  const onRecord = guarded(({ event, durationMs, outcome }) => {
    // Look the global provider up for each record, and keep histograms per provider. The SDK may
    // start after `instrument`, and a meter that was created before that never records anything.
    const provider = meterProvider ?? metrics.getMeterProvider()
    if (!histograms.has(provider)) histograms.set(provider, createHistograms(provider))
    histograms.get(provider)[event].record(durationMs / 1000, { outcome })
  })

  records.subscribe(onRecord)
  return () => records.unsubscribe(onRecord)
}

function createHistograms(provider) {
  const meter = provider.getMeter('fairlock', version)
  const options = { unit: 's', advice: { explicitBucketBoundaries: BUCKETS } }
  const histogram = (name, description) => meter.createHistogram(name, { ...options, description })
  return {
    acquire: histogram('fairlock.client.wait', 'Time spent waiting for a lock'),
    release: histogram('fairlock.client.hold', 'Time for which a lock was held'),
  }
}

/** Wraps a subscriber so that its exceptions are logged. Uncaught, they would end the process. */
function guarded(subscriber) {
  return (message) => {
    try {
      subscriber(message)
    } catch (error) {
      diag.error('cannot record the telemetry of a lock', error)
    }
  }
}

module.exports = { instrument, uninstrument }
