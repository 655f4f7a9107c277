// The overview's figures and their charts.

const grants = (status) => status.totals.granted
const waiterGrants = (status) => status.totals.waiter_grants
const expirations = (status) => status.totals.expired
const failedWaits = (status) =>
  Object.values(status.totals.failed_waits).reduce((sum, value) => sum + value, 0)

/**
 * Each tile shows a formatted `value`, a `note` below it, and a chart of its `series`. Only the
 * active node counts the events of the tiles that are `activeOnly`.
 */
const TILES = [
  {
    name: 'Grants/s',
    activeOnly: true,
    value: () => last(rates(grants)),
    format: formatRate,
    series: () => rates(grants),
    note: () => `${formatRate(averageRate(waiterGrants))}/s to waiters`,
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
    value: () => averageRate(failedWaits),
    format: formatRate,
    series: () => rates(failedWaits),
    note: (status) => `${formatCount(failedWaits(status))} total`,
  },
  {
    name: 'Expirations/s',
    activeOnly: true,
    value: () => averageRate(expirations),
    format: formatRate,
    series: () => rates(expirations),
    note: (status) => `${formatCount(expirations(status))} total`,
  },
  {
    name: 'Memory',
    value: (status) => status.memory_used,
    format: formatBytes,
    series: () => samples.map((sample) => sample.memory_used ?? 0),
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

/** Adds a tile to the page, and returns the elements that `showTile` updates. */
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

function createPath(className) {
  const path = document.createElementNS(SVG_NAMESPACE, 'path')
  path.setAttribute('class', className)
  return path
}

function showTile(tile, status) {
  if (tile.activeOnly && status.role !== 'active') {
    setText(tile.elements.value, '–')
    setText(tile.elements.note, 'on the active node')
    drawChart(tile.elements, [])
    return
  }

  const value = tile.value(status)
  setText(tile.elements.value, value === null ? '–' : tile.format(value))
  setText(tile.elements.note, tile.note(status))
  drawChart(tile.elements, tile.series())
}

/** Draws `values` so that the last one is at the right edge. */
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
