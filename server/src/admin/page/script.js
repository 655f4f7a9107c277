'use strict'

// The admin page. It polls the node's JSON endpoints, and updates the elements of index.html.
//
// Keys and client names are untrusted: insert them as text nodes, never as HTML.

const POLL_MS = 1000
const TIMEOUT_MS = 5000

/** The number of samples in a chart. */
const POINTS = 90
/** The period that the quantiles of the wait time cover. */
const QUANTILE_WINDOW_S = 30
/** The period over which the rates of rare events are averaged. */
const AVERAGE_WINDOW_S = 10
/** How long the banner of a past split brain stays. */
const SPLIT_BRAIN_BANNER_S = 900

/** The number of characters above which a key is elided. */
const MAX_KEY_LENGTH = 100
/** The number of characters above which a client's name or a lock's value is elided. */
const MAX_TEXT_LENGTH = 60
/** The number of characters that an elided text keeps at its end. */
const ELIDED_TAIL_LENGTH = 20

// ---- Elements

const byId = (id) => document.getElementById(id)

function element(tag, className, ...children) {
  const created = document.createElement(tag)
  if (className) created.className = className
  created.append(...children)
  return created
}

function link(href, className, text) {
  return Object.assign(element('a', className, text), { href })
}

/** Leaves an unchanged text alone, so that the user's selection survives. */
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text
}

// ---- Formatting

/** Escapes invisible and bidirectional characters, and backslashes to keep that unambiguous. */
function escapeText(text) {
  return text.replace(/[\\\p{Cc}\p{Cf}\p{Co}\p{Cn}\p{Zl}\p{Zp}]/gu, (char) =>
    char === '\\' ? '\\\\' : `\\u{${char.codePointAt(0).toString(16)}}`,
  )
}

/** Elides the middle, because keys usually differ at the end. */
function elide(text, maxLength) {
  const chars = [...text]
  if (chars.length <= maxLength) return text

  const head = chars.slice(0, maxLength - ELIDED_TAIL_LENGTH - 1).join('')
  const tail = chars.slice(-ELIDED_TAIL_LENGTH).join('')
  return `${head}…${tail}`
}

// A key that is not valid UTF-8 is `null`, and its bytes are in `key_hex`.
const keyText = (row) => (row.key === null ? `\\hex{${row.key_hex}}` : escapeText(row.key))
const keyQuery = (name, row) =>
  row.key === null ? `${name}_hex=${row.key_hex}` : `${name}=${encodeURIComponent(row.key)}`

const clientName = (client) => (client.name === null ? 'unnamed' : escapeText(client.name))
const clientOrigin = (client) =>
  client.user ? `user ${escapeText(client.user)}, ${client.address}` : client.address
const clientText = (client) =>
  `${elide(clientName(client), MAX_TEXT_LENGTH)} (${clientOrigin(client)})`

const fullNumber = new Intl.NumberFormat('en', { maximumFractionDigits: 0 })
const compactNumber = new Intl.NumberFormat('en', {
  notation: 'compact',
  maximumSignificantDigits: 4,
})
const shortTime = new Intl.DateTimeFormat(undefined, { timeStyle: 'short' })

function formatCount(value) {
  return value < 100_000 ? fullNumber.format(value) : compactNumber.format(value)
}

function formatRate(value) {
  if (value >= 100) return formatCount(value)
  if (value >= 10) return value.toFixed(1)
  if (value > 0) return value.toFixed(2)
  return '0'
}

function formatDuration(seconds) {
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

function plural(value, one, many = `${one}s`) {
  return `${formatCount(value)} ${value === 1 ? one : many}`
}

// ---- Tables

/**
 * @typedef {object} Cell
 * @property {string} text
 * @property {string} [small] A second line in small print.
 * @property {string} [className]
 * @property {string} [tooltip]
 * @property {string} [href] Makes the text a link.
 * @property {string} [pill] The classes of a pill around the text.
 * @property {number} [barPercent] The width of a bar in the cell.
 */

/** Shows `rows`, which are arrays of cells. Works in place to preserve the selection and focus. */
function updateTable(body, rows, emptyText) {
  if (rows.length === 0) {
    if (body.dataset.empty !== emptyText) {
      body.replaceChildren(element('tr', '', element('td', 'empty', emptyText)))
    }
    body.dataset.empty = emptyText
    return
  }

  if (body.dataset.empty !== undefined) {
    body.replaceChildren()
    delete body.dataset.empty
  }
  while (body.rows.length > rows.length) body.lastChild.remove()

  const headers = [...body.parentElement.querySelectorAll('th')].map((head) => head.textContent)
  for (const [index, cells] of rows.entries()) {
    const row = body.rows[index] ?? body.appendChild(element('tr'))
    for (const [column, cell] of cells.entries()) {
      const target = row.cells[column] ?? row.appendChild(element('td'))
      updateCell(target, cell, headers[column])
    }
  }
}

function updateCell(target, cell, header) {
  const { className = '', tooltip = '', barPercent } = cell
  if (header) target.dataset.name = header
  if (target.className !== className) target.className = className
  if (barPercent !== undefined) target.style.setProperty('--bar-width', `${barPercent}%`)
  if (target.title !== tooltip) target.title = tooltip

  // Replacing the content would clear the user's selection, so do it only if the content changed.
  const signature = JSON.stringify([cell.text, cell.small, cell.pill, cell.href])
  if (target.dataset.signature === signature) return
  target.dataset.signature = signature
  target.replaceChildren(cellContent(cell))
}

function cellContent(cell) {
  let content = cell.text
  if (cell.pill) content = element('span', cell.pill, cell.text)
  if (cell.href) content = link(cell.href, 'key', cell.text)

  if (cell.small === undefined) return content
  return element('div', '', content, element('div', 'small', cell.small))
}

/** Returns a cell whose tooltip has the whole text if that is elided. */
function elidedCell(text, maxLength, properties) {
  const shown = elide(text, maxLength)
  return { ...properties, text: shown, tooltip: shown === text ? '' : text }
}

function numberCell(text) {
  return { className: 'number', text }
}

function keyCell(row) {
  const href = `#${keyQuery('key', row)}`
  return elidedCell(keyText(row), MAX_KEY_LENGTH, { className: 'key', href })
}

function clientCell(client) {
  return elidedCell(clientName(client), MAX_TEXT_LENGTH, { small: clientOrigin(client) })
}

function modeCell(row, notes = []) {
  const permits = row.limit === null ? [] : [`weight ${row.weight}, limit ${row.limit}`]
  const small = [...permits, ...notes].join(', ')
  return { className: 'word', text: row.mode, small: small || undefined }
}

const STATE_NOTES = {
  disconnected: 'lease still runs',
  released: 'kept by min_hold',
  expired: 'kept by min_hold',
  outranked: 'lost a conflict',
}

function lockCells(lock) {
  const notes = []
  if (lock.holder_count > 1) notes.push(plural(lock.holder_count, 'holder'))
  if (lock.state !== 'held') notes.push(lock.state)

  return [
    keyCell(lock),
    clientCell(lock),
    modeCell(lock, notes),
    numberCell(formatDuration(lock.age)),
    numberCell(formatDuration(lock.remaining)),
    numberCell(formatCount(lock.waiters)),
  ]
}

function holderCells(holder) {
  return [
    clientCell(holder),
    { className: 'word', text: holder.state, small: STATE_NOTES[holder.state] },
    modeCell(holder),
    { className: 'key token', text: holder.token },
    elidedCell(escapeText(holder.value ?? '–'), MAX_TEXT_LENGTH),
    numberCell(formatDuration(holder.age)),
    numberCell(formatDuration(holder.remaining)),
  ]
}

function waiterCells(waiter) {
  return [
    clientCell(waiter),
    modeCell(waiter),
    numberCell(String(waiter.position)),
    numberCell(formatDuration(waiter.waited)),
  ]
}

function incidentCells(incident) {
  const age = formatDuration(Math.max(incident.age, 1))
  const time = new Date(1000 * incident.time).toLocaleString()
  const token = incident.token === null ? undefined : `token ${incident.token}`

  const details = []
  if (incident.reason) details.push(incident.reason)
  if (incident.by) details.push(`by ${clientText(incident.by)}`)

  return [
    { className: 'word', text: `${age} ago`, small: time },
    { text: incident.message, small: details.join(' ') || undefined },
    incident.key === undefined ? { text: '' } : { ...keyCell(incident), small: token },
    incident.client === null ? { text: '' } : clientCell(incident.client),
  ]
}

// ---- Samples

/** The latest responses of status.json, oldest first. Restored ones have only the saved fields. */
const samples = []

const last = (list) => list[list.length - 1] ?? null

/** Restores the samples after a reload. */
function loadSamples() {
  try {
    samples.push(...JSON.parse(sessionStorage.samples))
  } catch {
    // None were saved, or storage is disabled.
  }
}

function saveSamples() {
  const saved = samples.map(({ version, uptime, held, waiting, totals, histograms }) => ({
    version,
    uptime,
    held,
    waiting,
    totals,
    histograms,
  }))

  try {
    sessionStorage.samples = JSON.stringify(saved)
  } catch {
    // Storage is disabled or full, so the charts will start empty.
  }
}

function addSample(status) {
  if (!continuesSamples(status)) samples.length = 0
  samples.push(status)
  if (samples.length > POINTS) samples.shift()
}

/**
 * Returns whether `status` belongs in the same charts as the earlier samples. It does not after a
 * restart of the server, or after a gap as long as a whole chart.
 */
function continuesSamples(status) {
  const previous = last(samples)
  if (previous === null || previous.version !== status.version) return false

  const elapsed = status.uptime - previous.uptime
  const chartSeconds = (POINTS * POLL_MS) / 1000
  return elapsed >= 0 && elapsed < chartSeconds
}

/** Returns the oldest sample that is at most `seconds` older than the sample `end`. */
function windowStart(end, seconds) {
  return samples.find((sample) => end.uptime - sample.uptime <= seconds)
}

/** Returns the rate of a counter in each interval between two samples. */
function rates(counter) {
  return samples.slice(1).map((sample, index) => {
    const previous = samples[index]
    const elapsed = Math.max(sample.uptime - previous.uptime, 0.001)
    return (counter(sample) - counter(previous)) / elapsed
  })
}

function averageRate(counter) {
  const end = last(samples)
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
 */
function quantile(before, after, fraction) {
  const counts = new Map(after.buckets)
  for (const [end, count] of before.buckets) counts.set(end, counts.get(end) - count)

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

/** Returns a quantile of the wait times in the window that ends at `sample`, or `null`. */
function waitQuantile(sample, fraction) {
  const start = windowStart(sample, QUANTILE_WINDOW_S)
  return quantile(start.histograms.wait, sample.histograms.wait, fraction)
}

// ---- Tiles

const grants = (status) => status.totals.granted
const waiterGrants = (status) => status.totals.waiter_grants
const expirations = (status) => status.totals.expired
const failedWaits = (status) =>
  Object.values(status.totals.failed_waits).reduce((sum, value) => sum + value, 0)

/** Each tile shows a formatted `value`, a `note` below it, and a chart of its `series`. */
const TILES = [
  {
    name: 'Grants/s',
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
    value: (status) => waitQuantile(status, 0.99),
    format: formatDuration,
    series: () => samples.map((sample) => waitQuantile(sample, 0.99) ?? 0),
    note: (status) => `median ${formatDuration(waitQuantile(status, 0.5))}`,
  },
  {
    name: 'Failed waits/s',
    value: () => averageRate(failedWaits),
    format: formatRate,
    series: () => rates(failedWaits),
    note: (status) => `${formatCount(failedWaits(status))} total`,
  },
  {
    name: 'Expirations/s',
    value: () => averageRate(expirations),
    format: formatRate,
    series: () => rates(expirations),
    note: (status) => `${formatCount(expirations(status))} total`,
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

// ---- Status

/** Returns why no locks are being granted, or `null` if the cluster serves. */
function outage(status) {
  if (status.raft?.has_quorum === false) return 'no quorum'
  if (status.active === null) return 'no active node'
  return null
}

function showStatus(status) {
  addSample(status)

  showHeader(status)
  for (const tile of TILES) showTile(tile, status)
  showBanners(status)
  showCluster(status)
  showTopKeys(status)
}

function showHeader(status) {
  const role = byId('role')
  role.hidden = false
  role.className = `pill ${outage(status) ? 'down' : status.role}`
  setText(role, status.role)

  setText(byId('node'), escapeText(status.node))
  setText(byId('term'), `term ${status.term}`)
  setText(byId('uptime'), `up ${formatDuration(status.uptime)}`)
  setText(byId('version'), `fairlock ${status.version}`)
  document.title = `${outage(status) ?? status.role} · ${escapeText(status.node)} · fairlock`
}

function showTopKeys(status) {
  const longest = Math.max(...status.contended_keys.map((row) => row.waited), 0.001)
  const contended = status.contended_keys.map((row) => [
    { ...keyCell(row), className: 'key bar', barPercent: (100 * row.waited) / longest },
    numberCell(formatDuration(row.waited)),
    numberCell(formatCount(row.grants)),
    numberCell(formatCount(row.failed_waits)),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable(byId('contended'), contended, 'No recent waits.')

  updateTable(byId('oldest'), status.oldest_locks.map(lockCells), 'No locks held.')
  setText(byId('seen'), status.scan_complete ? 'without election leaders' : 'scanning…')
}

function showCluster(status) {
  const mode = status.raft ? `Raft mode, ${plural(status.raft.voters, 'voter')}` : 'Priority mode'
  setText(byId('cluster-hint'), `${mode}: ${clusterSummary(status)}`)

  const nodes = status.nodes.length > 0 ? status.nodes : [singleNode(status)]
  const rows = nodes.map((node) => nodeCells(node, status))
  updateTable(byId('nodes'), rows, '')
}

function clusterSummary(status) {
  if (status.not_ready_reason !== null) return status.not_ready_reason
  if (status.nodes.length === 0) return 'Single node.'

  if (status.role === 'active') {
    const others = status.nodes.filter((node) => !node.local)
    const synced = others.filter((node) => node.up && node.synced && node.role === 'standby')
    return `${synced.length} of ${others.length} standbys synced.`
  }

  if (status.active === null) return 'No active node known.'
  return `${escapeText(status.active)} is active.`
}

/** Describes a server without peers, whose status lists no nodes. */
function singleNode(status) {
  return {
    address: status.node,
    local: true,
    up: true,
    version: status.version,
    role: status.role,
    synced: true,
    lag: null,
    term: status.term,
  }
}

function nodeCells(node, status) {
  const role = node.up ? node.role : 'down'
  return [
    { text: escapeText(node.address), small: node.local ? 'this node' : '' },
    { text: role, pill: `pill ${role}` },
    { text: node.up && node.version ? node.version : '–' },
    { text: replicationState(node, status) },
    numberCell(node.up && node.lag !== null ? plural(node.lag, 'entry', 'entries') : '–'),
    numberCell(node.up ? String(node.term) : '–'),
  ]
}

function replicationState(node, status) {
  if (!node.up) return '–'
  if (node.role === 'active') return 'source'
  if (outage(status)) return '–'
  return node.synced ? 'synced' : 'syncing'
}

// ---- Banners

function showBanners(status) {
  const banners = [
    availabilityBanner(status),
    splitBrainBanner(status),
    grantPauseBanner(status),
    peerProblemBanner(status),
    relayBanner(status),
    unreachableBanner(status),
  ].filter((banner) => banner !== null)

  // Screen readers announce every replacement, so replace the banners only if they have changed.
  const container = byId('banners')
  const updated = container.cloneNode()
  updated.append(...banners)
  if (!updated.isEqualNode(container)) container.replaceChildren(...banners)
}

function createBanner(level, title, ...content) {
  return element('div', `banner ${level}`, element('strong', '', title), ' ', ...content)
}

const addressList = (nodes) => nodes.map((node) => escapeText(node.address)).join(', ')

function availabilityBanner(status) {
  const reason = status.not_ready_reason

  if (outage(status) === 'no quorum') {
    return createBanner(
      'critical',
      'No quorum',
      'This node cannot reach a majority of the voters. Unless the others can, no locks are ' +
        'being granted or renewed. If a majority is lost for good, see fairlock recover --help.',
    )
  }

  if (outage(status)) {
    return createBanner(
      'critical',
      'No active node',
      'No locks are being granted or renewed',
      reason === null ? '.' : `: ${escapeText(reason)}.`,
    )
  }

  if (status.role !== 'active') {
    return createBanner(
      'info',
      'This node is not active.',
      'It shows a replica. Rates and current incidents are on the active node, ',
      adminLink(status.active, status),
      '.',
    )
  }

  if (reason !== null) return createBanner('warning', 'Not ready:', `${escapeText(reason)}.`)
  return null
}

function splitBrainBanner(status) {
  const actives = status.nodes.filter((node) => node.up && node.role === 'active')
  if (!status.raft && actives.length > 1) {
    return createBanner(
      'critical',
      'Split brain',
      `Several nodes are active: ${addressList(actives)}. Two clients can hold the same key.`,
    )
  }

  if (status.since_split_brain !== null && status.since_split_brain < SPLIT_BRAIN_BANNER_S) {
    const when = new Date(Date.now() - 1000 * status.since_split_brain)
    return createBanner(
      'critical',
      'Split brain',
      `Two nodes were active until about ${shortTime.format(when)}. Two clients may have held ` +
        'the same key. The incidents list the conflicting holders that remained.',
    )
  }

  return null
}

/** When the current pause of grants ends, if there is one. */
let grantPauseEnd = null

function grantPauseBanner(status) {
  if (status.grants_paused_for === 0) {
    grantPauseEnd = null
    return null
  }

  // Compute the end once, so that the delay of each poll does not change the banner.
  grantPauseEnd ??= new Date(Date.now() + 1000 * status.grants_paused_for)
  return createBanner(
    'warning',
    `Grants are paused until ${grantPauseEnd.toLocaleTimeString()}.`,
    'A restart may have lost grants, which expire by then. Renewals and releases still work.',
  )
}

function peerProblemBanner(status) {
  if (status.peer_problem === null) return null
  return createBanner('warning', 'Problem between nodes:', `${escapeText(status.peer_problem)}.`)
}

function relayBanner(status) {
  if (status.relays === 0) return null
  return createBanner(
    'warning',
    `Relaying ${plural(status.relays, 'connection')}.`,
    'Some clients reach the active node only through this node. ' +
      "Open the active node's port to them, or correct its advertise setting.",
  )
}

function unreachableBanner(status) {
  const down = status.nodes.filter((node) => !node.up)
  if (down.length === 0) return null
  const title = `Cannot reach ${addressList(down)}.`

  if (status.raft) {
    const voters = plural(status.raft.voters, 'voter')
    const text = `The cluster serves only while a majority of its ${voters} is up.`
    return createBanner('warning', title, text)
  }

  if (status.role === 'active') {
    const text =
      'A node that is cut off but still running becomes active too, which is a split brain.'
    return createBanner('warning', title, text)
  }

  return null
}

/**
 * Returns a link to the admin page of another node, or its address if that makes no URL.
 *
 * Nodes do not know each other's admin addresses. Assume that on every node the admin port is at
 * the same distance from the client port, as is usual on separate hosts and on a shared one.
 */
function adminLink(address, status) {
  try {
    const url = new URL(`${location.protocol}//${address}${location.pathname}${location.hash}`)
    const offset = portOf(address) - portOf(status.node)
    url.port = location.port === '' ? '' : Number(location.port) + offset
    return link(url.href, '', escapeText(address))
  } catch {
    return escapeText(address)
  }
}

function portOf(address) {
  return Number(address.slice(address.lastIndexOf(':') + 1))
}

// ---- Views

/**
 * The current view. The URL's fragment selects it: #key=KEY, #key_hex=HEX, #prefix=PREFIX, or else
 * the overview.
 *
 * Navigating or turning a page replaces this object, so a refresh discards its response if `view`
 * has changed since the request. The array `searchResults` is filled in place, and only navigating
 * replaces it.
 */
let view

function navigate() {
  const query = new URLSearchParams(location.hash.slice(1))
  const openedKey = parseKey(query)
  view = {
    openedKey,
    prefix: openedKey ? null : query.get('prefix'),
    searchResults: [],
    holdersAfter: null,
    incidentsBefore: null,
  }

  resetView()
  scrollTo(0, 0)

  const requests = [refreshView()]
  if (view.prefix !== null) requests.push(searchLocks())
  Promise.all(requests).catch(showError)
}

/** Returns the key in a fragment, in the form that the JSON endpoints use, or `null`. */
function parseKey(query) {
  const key = query.get('key')
  if (key) return { key }

  const hex = query.get('key_hex')
  if (/^([0-9a-f]{2})+$/i.test(hex)) return { key: null, key_hex: hex }
  return null
}

/** Shows the sections of the current view, without the data of the previous one. */
function resetView() {
  const { openedKey, prefix } = view
  byId('queue').hidden = openedKey === null
  byId('results').hidden = prefix === null
  byId('overview').hidden = openedKey !== null || prefix !== null

  byId('prefix').value = openedKey?.key ?? prefix ?? ''
  byId('kind').value = ''
  setText(byId('queue-key'), openedKey ? keyText(openedKey) : '')
  setText(byId('incident-hint'), incidentHint())

  for (const id of ['locks', 'holders', 'waiters', 'incidents']) {
    updateTable(byId(id), [], 'Loading…')
  }
  for (const id of ['found', 'holder-count', 'queue-count']) setText(byId(id), '')
  for (const id of ['more', 'holder-page', 'incident-page']) byId(id).hidden = true
}

function incidentHint() {
  if (view.openedKey) return 'of this key, on this node'
  if (view.prefix) return 'of these keys, on this node'
  return 'on this node'
}

function refreshView() {
  return Promise.all([refreshKey(view), refreshIncidents(view)])
}

/** Shows another page. `cursors` has the new value of `holdersAfter` or `incidentsBefore`. */
function turnPage(cursors) {
  view = { ...view, ...cursors }
  refreshView().catch(showError)
}

/** Makes `button` move the view's `cursor` to `next` or, from the last page, back to the first. */
function updatePager(button, { cursor, next, nextLabel, firstLabel }) {
  button.hidden = next === null && view[cursor] === null
  setText(button, next === null ? firstLabel : nextLabel)
  button.onclick = () => turnPage({ [cursor]: next })
}

function submitSearch(event) {
  event.preventDefault()

  // An unchanged fragment would cause no `hashchange` event, so repeat that search directly.
  const hash = `#prefix=${encodeURIComponent(byId('prefix').value)}`
  if (location.hash === hash) navigate()
  else location.hash = hash
}

const keyCollator = new Intl.Collator('en', { numeric: true })

/**
 * Adds the page that follows the key `after`, or the first page, to the search results. A search
 * can scan the whole table, so it is not repeated automatically.
 */
async function searchLocks(after) {
  // Discard the response if the user navigates meanwhile, but not if they turn a page of incidents.
  // So compare `searchResults` instead of `view`.
  const { prefix, searchResults } = view
  byId('more').hidden = true

  const cursor = after ? `&${keyQuery('after', after)}` : ''
  let page
  try {
    page = await fetchJson(`locks.json?limit=200&prefix=${encodeURIComponent(prefix)}${cursor}`)
  } catch (error) {
    if (searchResults !== view.searchResults) return
    updateTable(byId('locks'), searchResults.map(lockCells), 'No results.')
    setText(byId('found'), `The search failed (${error.message}). Search again to retry.`)
    return
  }
  if (searchResults !== view.searchResults) return

  searchResults.push(...page.locks)
  searchResults.sort((a, b) => keyCollator.compare(keyText(a), keyText(b)))
  showSearchResults(page.next)
}

function showSearchResults(next) {
  const { prefix, searchResults } = view
  updateTable(byId('locks'), searchResults.map(lockCells), 'No matching key is held.')

  byId('more').hidden = next === null
  byId('more').onclick = () => {
    searchLocks(next).catch(showError)
  }

  const found = plural(searchResults.length, 'lock')
  const more = next === null ? '' : ' and more'
  byId('found').replaceChildren(`${found}${more}, as of ${new Date().toLocaleTimeString()}`)
  if (prefix) {
    const { href, text } = keyCell({ key: prefix })
    byId('found').append('. Open ', link(href, 'key', text))
  }
}

async function refreshKey(requestedView) {
  const { openedKey, holdersAfter } = requestedView
  if (openedKey === null) return

  const query = keyQuery('key', openedKey)
  const queue = await fetchJson(`waiters.json?limit=50&${query}`)
  const page = await fetchJson(`holders.json?limit=50&after=${holdersAfter ?? ''}&${query}`)
  if (requestedView !== view) return

  setText(byId('holder-count'), page.count === 0 ? '' : plural(page.count, 'holder'))
  const emptyText = page.count === 0 ? 'No holders.' : 'No more holders.'
  updateTable(byId('holders'), page.holders.map(holderCells), emptyText)
  updatePager(byId('holder-page'), {
    cursor: 'holdersAfter',
    next: page.next,
    nextLabel: 'Next page',
    firstLabel: 'First page',
  })

  setText(byId('queue-count'), queueSummary(queue))
  updateTable(byId('waiters'), queue.waiters.map(waiterCells), 'No waiters.')
}

function queueSummary({ count, waiters }) {
  if (count === 0) return ''
  const total = plural(count, 'request')
  return count > waiters.length ? `the first ${waiters.length} of ${total}` : total
}

async function refreshIncidents(requestedView) {
  const { openedKey, prefix, incidentsBefore } = requestedView
  const scope = openedKey
    ? keyQuery('key', openedKey)
    : `prefix=${encodeURIComponent(prefix ?? '')}`
  const page = await fetchJson(
    `incidents.json?limit=20&kind=${byId('kind').value}&before=${incidentsBefore ?? ''}&${scope}`,
  )
  if (requestedView !== view) return

  updateTable(byId('incidents'), page.incidents.map(incidentCells), 'No incidents.')
  updatePager(byId('incident-page'), {
    cursor: 'incidentsBefore',
    next: page.next,
    nextLabel: 'Older',
    firstLabel: 'Latest',
  })
}

// ---- Polling

class NetworkError extends Error {}

async function fetchJson(path) {
  let response
  let text
  try {
    response = await fetch(path, {
      cache: 'no-store',
      signal: AbortSignal.timeout(TIMEOUT_MS),
    })
    text = await response.text()
  } catch (error) {
    throw new NetworkError(
      error instanceof TypeError ? 'connection failed' : `timed out after ${TIMEOUT_MS / 1000} s`,
    )
  }

  if (!response.ok) throw new Error(`HTTP ${response.status}: ${errorReason(text)}`)
  return JSON.parse(text)
}

/** Returns the reason in the body of an error response, which is JSON or plain text. */
function errorReason(body) {
  try {
    return JSON.parse(body).error
  } catch {
    return body.trim()
  }
}

/** The status that the page shows, and the time of the last complete update. */
let shownStatus = null
let lastUpdated = null

let pollTimer = null
let isPolling = false

/** Updates the page and schedules the next poll. Polling pauses while the page is hidden. */
async function poll() {
  clearTimeout(pollTimer)
  if (isPolling || document.hidden) return

  isPolling = true
  try {
    const status = await fetchJson('status.json')
    showStatus(status)
    shownStatus = status

    await refreshView()
    lastUpdated = new Date()
    showLive(status)
  } catch (error) {
    showError(error)
  } finally {
    isPolling = false
  }

  pollTimer = setTimeout(poll, POLL_MS)
}

function showLive(status) {
  byId('error').hidden = true
  byId('main').classList.remove('stale')
  setIndicator(outage(status) ? 'off' : 'on', outage(status) ?? 'live')
}

function showError(error) {
  const isUnreachable = error instanceof NetworkError
  const label = isUnreachable ? 'unreachable' : 'error'
  const summary = isUnreachable ? 'The node cannot be reached' : 'The page could not be updated'
  const when = lastUpdated === null ? '' : ` Last updated at ${lastUpdated.toLocaleTimeString()}.`

  byId('error').hidden = false
  setText(byId('error'), `${summary} (${error.message}).${when} Retrying…`)
  byId('main').classList.add('stale')
  setIndicator('off', label)

  // The role may have changed since the last update.
  byId('role').className = 'pill unknown'
  if (shownStatus !== null) {
    setText(byId('role'), `was ${shownStatus.role}`)
    document.title = `${label} · ${escapeText(shownStatus.node)} · fairlock`
  }
}

function setIndicator(className, text) {
  byId('live').className = className
  setText(byId('live'), text)
}

// ---- Startup

loadSamples()
for (const tile of TILES) tile.elements = createTile(tile.name)

addEventListener('pagehide', saveSamples)
addEventListener('hashchange', navigate)
byId('search').addEventListener('submit', submitSearch)
byId('kind').addEventListener('change', () => turnPage({ incidentsBefore: null }))
document.addEventListener('visibilitychange', () => {
  if (document.hidden) setIndicator('', 'paused')
  else poll()
})

navigate()
poll()
