// Usage: node traced_app.mjs PORT METHOD, where METHOD is the method of the SDK that throws:
// `onStart`, `onEnd` or `record`, or `nothing` for an SDK that works.
// Serves requests until standard input closes, and then prints its telemetry as JSON.

import { text } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { SpanStatusCode, context, diag, metrics, propagation, trace } from '@opentelemetry/api'
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks'
import { W3CTraceContextPropagator } from '@opentelemetry/core'
import { MeterProvider, MetricReader } from '@opentelemetry/sdk-metrics'
import { TracerProvider } from '@opentelemetry/sdk-trace'
import express from 'express'
import { Client } from 'fairlock'
import './telemetry.mjs'

const [port, failing] = process.argv.slice(2)
const report = { spans: [], points: [], errors: 0 }
diag.setLogger({ error: () => report.errors++, warn: console.error })

// Spares the application's own `request` spans, so that only fairlock's calls of the SDK fail.
function failIf(method, span) {
  if (method === failing && span?.name !== 'request') throw new Error(`${method} failed`)
}

const processor = {
  onStart: (span) => failIf('onStart', span),
  onEnd(span) {
    failIf('onEnd', span)
    const { name, attributes, status, parentSpanContext } = span
    const { traceId, spanId } = span.spanContext()
    const ids = { trace: traceId, id: spanId, parent: parentSpanContext?.spanId }
    report.spans.push({ name, attributes, isError: status.code === SpanStatusCode.ERROR, ...ids })
  },
}
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors: [processor] }))
context.setGlobalContextManager(new AsyncLocalStorageContextManager())
propagation.setGlobalPropagator(new W3CTraceContextPropagator())

// A reader without an exporter, which collects only on demand.
const reader = new (class extends MetricReader {})()

function failToRecord(attributes) {
  failIf('record')
  return attributes
}

// The SDK calls a view's attributes processor for each value that is recorded.
const attributesProcessors = [{ process: failToRecord }]
const views = failing === 'record' ? [{ instrumentName: '*', attributesProcessors }] : []
metrics.setGlobalMeterProvider(new MeterProvider({ readers: [reader], views }))

const client = new Client()

let visits = 0
// Loses updates unless its callers exclude each other.
async function visit() {
  const count = visits + 1
  await sleep(10)
  visits = count
  return count
}

const app = express().post('/:page', (request, response) => {
  const parent = propagation.extract(context.active(), request.headers)
  return trace.getTracer('app').startActiveSpan('request', {}, parent, async (span) => {
    response.json(await client.withLock(`visits:${request.params.page}`, visit))
    span.end()
  })
})
const server = app.listen(port)

await text(process.stdin)
server.close().closeAllConnections()

// The test now holds this key. Cause the outcomes `not_acquired`, `timeout` and `cancelled`.
// The test checks them in the telemetry, so the errors are ignored here.
await client.tryAcquire('held')
await client.acquire('held', { waitMs: 50 }).catch(() => {})
await client.acquire('held', { signal: AbortSignal.timeout(50) }).catch(() => {})
await client.close()

const { resourceMetrics } = await reader.collect()
for (const { descriptor, dataPoints } of resourceMetrics.scopeMetrics[0]?.metrics ?? []) {
  for (const { attributes, value } of dataPoints) {
    report.points.push({ name: descriptor.name, attributes, ...value })
  }
}
console.log(JSON.stringify(report))
