/**
 * Adds waits for locks to the application's OpenTelemetry traces and metrics. Install
 * `@opentelemetry/api`, without which this module fails to load. docs/tracing.md lists the
 * attributes.
 *
 * @module fairlock/opentelemetry
 */

import type { MeterProvider, TracerProvider } from '@opentelemetry/api'

/** The providers that receive the spans and the histograms. */
export interface InstrumentOptions {
  /** Default: the global provider, even if that is set later. */
  tracerProvider?: TracerProvider | undefined
  /** Default: the global provider, even if that is set later. */
  meterProvider?: MeterProvider | undefined
}

/**
 * Traces and measures the acquires that start from now on, in all clients of this thread.
 *
 * ```js
 * import { instrument } from 'fairlock/opentelemetry'
 *
 * instrument()
 * ```
 *
 * Each acquire becomes a span named `fairlock.acquire`, whose parent is the caller's active span.
 * An abort ends it. The histograms `fairlock.client.wait` and `fairlock.client.hold` are in
 * seconds.
 *
 * An exception from a provider does not affect the lock. It is reported to OpenTelemetry's `diag`
 * logger. A second call replaces the first.
 */
export function instrument(options?: InstrumentOptions): void

/** Undoes {@link instrument}. Spans that have started still end. Idempotent. */
export function uninstrument(): void
