// The overview's figures and their charts.

import { byId, element, setText } from 'page/dom.js'
import { formatBytes, formatCount, formatDuration, formatRate, plural } from 'page/format.js'
import { averageRate, POINTS, rates, samples, waitQuantile } from 'page/samples.js'

/** @import { Status } from 'page/json.js' */
/** @import { Counter } from 'page/samples.js' */

/** @type {Counter} */
const grants = (status) => status.totals.granted
/** @type {Counter} */
const waiterGrants = (status) => status.totals.waiter_grants
/** @type {Counter} */
const expirations = (status) => status.totals.expired
/** @type {Counter} */
const failedWaits = (status) =>
  Object.values(status.totals.failed_waits).reduce((sum, value) => sum + value, 0)

/**
 * @typedef {object} Tile
 * @property {string} name
 * @property {boolean} [activeOnly] Whether only the active node counts its events.
 * @property {(status: Status) => ?number} value
 * @property {(value: number) => string} format
 * @property {() => number[]} series The values of its chart.
 * @property {(status: Status) => string} note The text below the value.
 */

/** @typedef {ReturnType<typeof createTile>} TileElements */

/** @type {Tile[]} */
const TILES = [
  {
    name: 'Grants/s',
    activeOnly: true,
    value: () => rates(grants).at(-1) ?? null,
    format: formatRate,
    series: () => rates(grants),
    note: (status) => `${formatRate(averageRate(waiterGrants, status))}/s to waiters`,
  },
  {
    name: 'Keys held',
    value: (status) => status.held,
    format: formatCount,
    series: () => samples.map((sample) => sample.held),
    note: (status) =>
      status.role === 'standby' ? 'replicated' : plural(status.connections, 'connection'),
  },
  {
    name: 'Requests waiting',
    value: (status) => status.waiting,
    format: formatCount,
    series: () => samples.map((sample) => sample.waiting),
    note: (status) => {
      if (status.role === 'standby') return 'replicated'
      if (status.deferred > 0) return `${formatCount(status.deferred)} deferred`
      if (status.disconnected > 0) return `${formatCount(status.disconnected)} disconnected`
      return ''
    },
  },
  {
    name: 'Wait p99',
    activeOnly: true,
    value: (status) => waitQuantile(status, 0.99),
    format: formatDuration,
    series: () => samples.map((sample) => waitQuantile(sample, 0.99) ?? 0),
    note: (status) => `median ${formatDuration(waitQuantile(status, 0.5))}`,
  },
  {
    name: 'Failed waits/s',
    activeOnly: true,
    value: (status) => averageRate(failedWaits, status),
    format: formatRate,
    series: () => rates(failedWaits),
    note: (status) => `${formatCount(failedWaits(status))} total`,
  },
  {
    name: 'Expirations/s',
    activeOnly: true,
    value: (status) => averageRate(expirations, status),
    format: formatRate,
    series: () => rates(expirations),
    note: (status) => {
      const { expired, evicted } = status.totals
      if (evicted === 0) return `${formatCount(expired)} total`
      return `${formatCount(expired)} total · ${plural(evicted, 'eviction')}`
    },
  },
  {
    name: 'Memory',
    value: (status) => status.memory_used,
    format: formatBytes,
    series: () => samples.map((sample) => sample.memory_used),
    note: (status) => {
      const percent = Math.floor((100 * status.memory_used) / status.max_memory)
      return `${percent}% of ${formatBytes(status.max_memory)}`
    },
  },
]

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg'
const CHART_HEIGHT = 32
/** The y coordinate of zero. The line keeps a margin to the top and the bottom. */
const CHART_BASELINE = 30.5
/** The height of the largest value above the baseline. */
const CHART_RANGE = 28

const tiles = TILES.map((tile) => ({ tile, elements: createTile(tile.name) }))

/** @param {Status} status */
export function showTiles(status) {
  for (const { tile, elements } of tiles) showTile(tile, elements, status)
}

/**
 * Adds a tile to the page, and returns the elements that `showTile` updates.
 *
 * @param {string} name
 */
function createTile(name) {
  const chart = document.createElementNS(SVG_NAMESPACE, 'svg')
  chart.setAttribute('viewBox', `0 0 ${POINTS - 1} ${CHART_HEIGHT}`)
  chart.setAttribute('preserveAspectRatio', 'none')
  chart.setAttribute('aria-hidden', 'true')

  const area = createPath('area')
  const line = createPath('line')
  chart.append(area, line)

  const value = element('div', 'value', '–')
  const note = element('div', 'note')
  byId('tiles').append(element('div', 'tile', element('div', 'name', name), value, note, chart))
  return { value, note, area, line }
}

/** @param {string} className */
function createPath(className) {
  const path = document.createElementNS(SVG_NAMESPACE, 'path')
  path.setAttribute('class', className)
  return path
}

/**
 * @param {Tile} tile
 * @param {TileElements} elements
 * @param {Status} status
 */
function showTile(tile, elements, status) {
  if (tile.activeOnly && status.role !== 'active') {
    setText(elements.value, '–')
    setText(elements.note, 'on the active node')
    drawChart(elements, [])
    return
  }

  const value = tile.value(status)
  setText(elements.value, value === null ? '–' : tile.format(value))
  setText(elements.note, tile.note(status))
  drawChart(elements, tile.series())
}

/**
 * Draws `values` so that the last one is at the right edge.
 *
 * @param {TileElements} elements
 * @param {number[]} values
 */
function drawChart({ area, line }, values) {
  if (values.length < 2) {
    area.setAttribute('d', '')
    line.setAttribute('d', '')
    return
  }

  const largest = Math.max(...values) || 1
  const left = POINTS - values.length
  const points = values.map((value, index) => {
    const y = CHART_BASELINE - (CHART_RANGE * value) / largest
    return `${left + index} ${y.toFixed(2)}`
  })

  const path = points.join('L')
  area.setAttribute('d', `M${left} ${CHART_HEIGHT}L${path}L${POINTS - 1} ${CHART_HEIGHT}Z`)
  line.setAttribute('d', `M${path}`)
}
