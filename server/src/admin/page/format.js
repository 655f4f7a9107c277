// Formats numbers, durations and times.

const fullNumber = new Intl.NumberFormat('en', { maximumFractionDigits: 0 })
const compactNumber = new Intl.NumberFormat('en', {
  notation: 'compact',
  maximumSignificantDigits: 4,
})
export const shortTime = new Intl.DateTimeFormat(undefined, { timeStyle: 'short' })

/** @param {number} value */
export function formatCount(value) {
  return value < 100_000 ? fullNumber.format(value) : compactNumber.format(value)
}

/** @param {number} value */
export function formatRate(value) {
  if (value >= 100) return formatCount(value)
  if (value >= 10) return value.toFixed(1)
  if (value > 0) return value.toFixed(2)
  return '0'
}

/** @param {?number} seconds */
export function formatDuration(seconds) {
  if (seconds === null) return '–'
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`
  if (seconds < 1) return `${Number((seconds * 1e3).toPrecision(3))} ms`
  if (seconds < 10) return `${seconds.toFixed(1)} s`
  if (seconds < 60) return `${Math.floor(seconds)} s`

  const days = Math.floor(seconds / 86400)
  const hours = Math.floor((seconds / 3600) % 24)
  const minutes = Math.floor((seconds / 60) % 60)
  if (days > 0) return `${days} d ${hours} h`
  if (hours > 0) return `${hours} h ${minutes} min`
  return `${minutes} min ${Math.floor(seconds % 60)} s`
}

/** @param {number} bytes */
export function formatBytes(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB']
  const power = Math.max(
    units.findLastIndex((_, index) => bytes >= 1024 ** index),
    0,
  )
  const value = bytes / 1024 ** power
  return `${Number(value.toFixed(value < 100 ? 1 : 0))} ${units[power]}`
}

/**
 * @param {number} value
 * @param {string} one
 * @param {string} [many]
 */
export function plural(value, one, many = `${one}s`) {
  return `${formatCount(value)} ${value === 1 ? one : many}`
}
