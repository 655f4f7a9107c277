// The recent history of the status, and the rates and quantiles that follow from it.

import { POLL_MS } from 'page/api.js'

/** @import { Histogram, Status } from 'page/json.js' */

/** The number of samples in a chart. */
export const POINTS = 90
/** The period that the quantiles of the wait time cover. */
const QUANTILE_WINDOW_S = 30
/** The period over which the rates of rare events are averaged. */
const AVERAGE_WINDOW_S = 10

/**
 * The fields of a status that the charts need, and that survive a reload.
 *
 * @typedef {Pick<Status,
 *   'version' | 'uptime' | 'held' | 'waiting' | 'memory_used' | 'totals' | 'histograms'
 * >} Sample
 */

/** @typedef {(sample: Sample) => number} Counter */

/**
 * The latest responses of status.json, oldest first.
 *
 * @type {Sample[]}
 */
export const samples = []

/** Restores the samples after a reload. */
export function loadSamples() {
  try {
    samples.push(...JSON.parse(sessionStorage.samples))
  } catch {
    // None were saved, or storage is disabled.
  }
}

export function saveSamples() {
  const saved = samples.map(
    ({ version, uptime, held, waiting, memory_used, totals, histograms }) => ({
      version,
      uptime,
      held,
      waiting,
      memory_used,
      totals,
      histograms,
    }),
  )

  try {
    sessionStorage.samples = JSON.stringify(saved)
  } catch {
    // Storage is disabled or full, so the charts will start empty.
  }
}

/** @param {Status} status */
export function addSample(status) {
  if (!continuesSamples(status)) samples.length = 0
  samples.push(status)
  if (samples.length > POINTS) samples.shift()
}

/**
 * Returns whether `status` belongs in the same charts as the earlier samples. It does not after a
 * restart of the server, or after a gap as long as a whole chart.
 *
 * @param {Status} status
 */
function continuesSamples(status) {
  const previous = samples.at(-1)
  if (previous === undefined || previous.version !== status.version) return false

  const elapsed = status.uptime - previous.uptime
  const chartSeconds = (POINTS * POLL_MS) / 1000
  return elapsed >= 0 && elapsed < chartSeconds
}

/**
 * Returns the oldest sample that is at most `seconds` older than the sample `end`.
 *
 * @param {Sample} end
 * @param {number} seconds
 */
function windowStart(end, seconds) {
  return samples.find((sample) => end.uptime - sample.uptime <= seconds) ?? end
}

/**
 * Returns the rate of a counter in each interval between two samples.
 *
 * @param {Counter} counter
 */
export function rates(counter) {
  return samples.slice(1).map((sample, index) => {
    const previous = samples[index]
    const elapsed = Math.max(sample.uptime - previous.uptime, 0.001)
    return (counter(sample) - counter(previous)) / elapsed
  })
}

/**
 * Returns the rate of a counter in the window that ends at the sample `end`.
 *
 * @param {Counter} counter
 * @param {Sample} end
 */
export function averageRate(counter, end) {
  const start = windowStart(end, AVERAGE_WINDOW_S)
  if (start === end) return 0
  return (counter(end) - counter(start)) / (end.uptime - start.uptime)
}

/**
 * Identifies a histogram's first bucket, which covers 0 to 2 µs. The value lies between that
 * bucket's end and the next one's, so that the comparison tolerates rounding.
 */
const FIRST_BUCKET_LIMIT_S = 3e-6

/**
 * Estimates a quantile of the durations that were recorded between two snapshots of a histogram.
 * Returns `null` if there were none. A bucket is `[end, count]`, with its upper bound in seconds.
 *
 * @param {Histogram} before
 * @param {Histogram} after
 * @param {number} fraction
 */
function quantile(before, after, fraction) {
  const counts = new Map(after.buckets)
  for (const [end, count] of before.buckets) counts.set(end, (counts.get(end) ?? 0) - count)

  const buckets = [...counts].sort(([a], [b]) => a - b)
  const total = buckets.reduce((sum, [, count]) => sum + count, 0)
  if (total <= 0) return null

  // Find the bucket that contains the quantile, and interpolate linearly within it.
  let rank = fraction * total
  for (const [end, count] of buckets) {
    if (rank <= count && count > 0) {
      if (end < FIRST_BUCKET_LIMIT_S) return 0
      // The bounds of the buckets double, so this one is as wide as its lower bound.
      const start = end / 2
      return start + (start * rank) / count
    }
    rank -= count
  }
  return null
}

/**
 * Returns a quantile of the wait times in the window that ends at `sample`, or `null`.
 *
 * @param {Sample} sample
 * @param {number} fraction
 */
export function waitQuantile(sample, fraction) {
  const start = windowStart(sample, QUANTILE_WINDOW_S)
  return quantile(start.histograms.wait, sample.histograms.wait, fraction)
}
