'use strict'

// Documented in opentelemetry.d.ts.

const { channel, tracingChannel } = require('node:diagnostics_channel')
const { SpanStatusCode, diag, metrics, trace } = require('@opentelemetry/api')
const { version } = require('./package.json')

/** @import { Histogram, MeterProvider, Span, TracerProvider } from '@opentelemetry/api' */
/** @import { AcquireContext, LockLogRecord, WaitTimeout } from './index.js' */
/** @import * as declared from './opentelemetry.js' */

/** The upper bounds of the histograms' buckets, in seconds. */
const BUCKETS = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300]

const acquires = tracingChannel('fairlock:acquire')
const records = channel('fairlock:locks')

/**
 * The functions that undo `instrument`.
 *
 * @type {(() => void)[]}
 */
const stops = []

/** @param {declared.InstrumentOptions} options */
function instrument({ tracerProvider, meterProvider } = {}) {
  uninstrument()
  stops.push(startTracing(tracerProvider), startMeasuring(meterProvider))
}

function uninstrument() {
  for (const stop of stops.splice(0)) stop()
}

/**
 * Returns a function that stops the tracing. Spans that have started still end after that.
 *
 * @param {TracerProvider | undefined} tracerProvider
 */
function startTracing(tracerProvider) {
  /** @type {Map<AcquireContext, Span>} */
  const spans = new Map()
  let stopped = false

  const onStart = guarded((/** @type {AcquireContext} */ acquire) => {
    const tracer = (tracerProvider ?? trace).getTracer('fairlock', version)
    const attributes = { 'fairlock.key': acquire.key, 'fairlock.mode': acquire.mode }
    spans.set(acquire, tracer.startSpan('fairlock.acquire', { attributes }))
  })

  const onEnd = guarded((/** @type {AcquireContext} */ acquire) => {
    // There is no span if the acquire started before `instrument`, or if the tracer threw.
    const span = spans.get(acquire)
    if (span === undefined) return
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

/**
 * @param {Span} span
 * @param {AcquireContext} acquire
 */
function endSpan(span, { key, outcome, result, error }) {
  span.setAttributes({ 'fairlock.key': key, 'fairlock.outcome': outcome })
  if (outcome === 'granted') span.setAttribute('fairlock.token', `${result?.token}`)

  if (outcome === 'timeout' || outcome === 'failed') {
    const { holder, message } = /** @type {Error & Pick<WaitTimeout, 'holder'>} */ (error)
    if (holder?.name) span.setAttribute('fairlock.holder', holder.name)
    span.setStatus({ code: SpanStatusCode.ERROR, message })
  }

  span.end()
}

/**
 * Returns a function that stops the measuring.
 *
 * @param {MeterProvider | undefined} meterProvider
 */
function startMeasuring(meterProvider) {
  /** @type {WeakMap<MeterProvider, ReturnType<typeof createHistograms>>} */
  const histograms = new WeakMap()
  const onRecord = guarded((/** @type {LockLogRecord} */ { event, durationMs, outcome }) => {
    // Look the global provider up for each record, and keep histograms per provider. The SDK may
    // start after `instrument`, and a meter that was created before that never records anything.
    const provider = meterProvider ?? metrics.getMeterProvider()
    if (!histograms.has(provider)) histograms.set(provider, createHistograms(provider))
    histograms.get(provider)?.[event].record(durationMs / 1000, { outcome })
  })

  records.subscribe(onRecord)
  return () => records.unsubscribe(onRecord)
}

/** @param {MeterProvider} provider */
function createHistograms(provider) {
  const meter = provider.getMeter('fairlock', version)
  const options = { unit: 's', advice: { explicitBucketBoundaries: BUCKETS } }
  /** @type {(name: string, description: string) => Histogram} */
  const histogram = (name, description) => meter.createHistogram(name, { ...options, description })
  return {
    acquire: histogram('fairlock.client.wait', 'Time spent waiting for a lock'),
    release: histogram('fairlock.client.hold', 'Time for which a lock was held'),
  }
}

/**
 * Wraps a subscriber so that its exceptions are logged. Uncaught, they would end the process.
 *
 * @template Message
 * @param {(message: Message) => void} subscriber
 * @returns {(message: unknown) => void}
 */
function guarded(subscriber) {
  return (message) => {
    try {
      subscriber(/** @type {Message} */ (message))
    } catch (error) {
      diag.error('cannot record the telemetry of a lock', error)
    }
  }
}

/** @type {typeof declared} */
module.exports = { instrument, uninstrument }
