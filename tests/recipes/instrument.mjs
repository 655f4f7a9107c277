// Checks how fairlock/opentelemetry starts and stops, with the real SDK. Run by test_telemetry.py.

import assert from 'node:assert/strict'
import { hasSubscribers } from 'node:diagnostics_channel'
import { createRequire } from 'node:module'
import { metrics, trace } from '@opentelemetry/api'
import { MeterProvider, MetricReader } from '@opentelemetry/sdk-metrics'
import { TracerProvider } from '@opentelemetry/sdk-trace'
import { Client } from 'fairlock'
import { instrument, uninstrument } from 'fairlock/opentelemetry'

// Returns an SDK's providers, the keys of its ended spans, and the counts of its histograms.
function newSdk() {
  const keys = []
  const processor = { onStart() {}, onEnd: (span) => keys.push(span.attributes['fairlock.key']) }
  const reader = new (class extends MetricReader {})()
  const providers = {
    tracerProvider: new TracerProvider({ spanProcessors: [processor] }),
    meterProvider: new MeterProvider({ readers: [reader] }),
  }

  async function counts() {
    const { resourceMetrics } = await reader.collect()
    return resourceMetrics.scopeMetrics[0].metrics.map((each) => each.dataPoints[0].value.count)
  }
  return { keys, providers, counts }
}

async function useLock(key) {
  const client = new Client()
  await client.withLock(key, () => {})
  await client.close() // Publishes the remaining records.
}

// The global SDK can be registered after `instrument`. It misses only the earlier lock.
const first = newSdk()
instrument()
await useLock('early')
trace.setGlobalTracerProvider(first.providers.tracerProvider)
metrics.setGlobalMeterProvider(first.providers.meterProvider)
await useLock('global')

// A second call replaces the first, also from CommonJS.
const second = newSdk()
const require = createRequire(import.meta.url)
const commonJs = require('fairlock/opentelemetry')
commonJs.instrument(second.providers)
await useLock('given')

// Each SDK has recorded one lock: a span, and a sample in both the wait and the hold histogram.
assert.deepEqual(first.keys, ['global'])
assert.deepEqual(await first.counts(), [1, 1])
assert.deepEqual(second.keys, ['given'])
assert.deepEqual(await second.counts(), [1, 1])

// Spans that have started before `uninstrument` still end, and no new one starts. There are two, so
// that the end of the first must not unsubscribe from the end of the second.
const open = [useLock('open'), useLock('open')]
uninstrument()
uninstrument() // A second call does nothing.
await Promise.all([...open, useLock('untraced')])
assert.deepEqual(second.keys, ['given', 'open', 'open'])

// After the last span has ended, no subscriber remains.
const channels = ['start', 'asyncEnd'].map((event) => `tracing:fairlock:acquire:${event}`)
assert.deepEqual([...channels, 'fairlock:locks'].filter(hasSubscribers), [])
