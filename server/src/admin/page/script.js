'use strict'
// Keys and client names are untrusted: insert them as text nodes, never as HTML.
const POLL_MS = 1000,
  TIMEOUT_MS = 5000,
  POINTS = 90,
  WINDOW_S = 30,
  SPLIT_BRAIN_S = 900
const byId = (id) => document.getElementById(id)

function element(tag, className, ...children) {
  const node = document.createElement(tag)
  if (className) node.className = className
  node.append(...children)
  return node
}
function link(href, className, text) {
  return Object.assign(element('a', className, text), { href })
}
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text
}

// Escapes invisible and bidirectional characters, and backslashes so that the result is
// unambiguous.
const escapeText = (text) =>
  text.replace(/[\\\p{Cc}\p{Cf}\p{Co}\p{Cn}\p{Zl}\p{Zp}]/gu, (char) =>
    char === '\\' ? '\\\\' : `\\u{${char.codePointAt(0).toString(16)}}`,
  )
// Elides the middle, because keys usually differ at the end.
function elide(text, max) {
  const chars = [...text]
  return chars.length <= max
    ? text
    : `${chars.slice(0, max - 21).join('')}…${chars.slice(-20).join('')}`
}
const keyText = (row) => (row.key === null ? `\\hex{${row.key_hex}}` : escapeText(row.key))
const keyQuery = (name, row) =>
  row.key === null ? `${name}_hex=${row.key_hex}` : `${name}=${encodeURIComponent(row.key)}`

const number = new Intl.NumberFormat('en', { maximumFractionDigits: 0 })
const compact = new Intl.NumberFormat('en', {
  notation: 'compact',
  maximumSignificantDigits: 4,
})
const count = (value) => (value < 100000 ? number.format(value) : compact.format(value))
function rate(value) {
  return value >= 100
    ? count(value)
    : value >= 10
      ? value.toFixed(1)
      : value > 0
        ? value.toFixed(2)
        : '0'
}
const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`
function duration(seconds) {
  if (seconds === null) return '–'
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`
  if (seconds < 1) return `${Number((seconds * 1e3).toPrecision(3))} ms`
  if (seconds < 60) return `${seconds < 10 ? seconds.toFixed(1) : Math.floor(seconds)} s`
  const [s, m, h, d] = [
    seconds % 60,
    (seconds / 60) % 60,
    (seconds / 3600) % 24,
    seconds / 86400,
  ].map(Math.floor)
  return d ? `${d} d ${h} h` : h ? `${h} h ${m} min` : `${m} min ${s} s`
}

// Updates a table in place to preserve the selection and focus.
function updateTable(body, rows, empty) {
  if (rows.length === 0) {
    if (body.dataset.empty !== empty)
      body.replaceChildren(element('tr', '', element('td', 'empty', empty)))
    body.dataset.empty = empty
    return
  }
  if (body.dataset.empty !== undefined) {
    body.replaceChildren()
    delete body.dataset.empty
  }
  const headers = [...body.parentElement.querySelectorAll('th')].map((head) => head.textContent)
  while (body.rows.length > rows.length) body.lastChild.remove()
  rows.forEach((cells, at) => {
    const row = body.rows[at] ?? body.appendChild(element('tr'))
    cells.forEach((cell, column) => {
      const target = row.cells[column] ?? row.appendChild(element('td'))
      if (headers[column]) target.dataset.name = headers[column]
      const className = cell.className ?? ''
      if (target.className !== className) target.className = className
      if (cell.barPercent !== undefined)
        target.style.setProperty('--bar-width', `${cell.barPercent}%`)
      const tooltip = cell.tooltip ?? ''
      if (target.title !== tooltip) target.title = tooltip
      const signature = JSON.stringify([cell.text, cell.small, cell.pill, cell.href])
      if (target.dataset.signature === signature) return
      target.dataset.signature = signature
      let shown = cell.text
      if (cell.pill) shown = element('span', cell.pill, cell.text)
      if (cell.href) shown = link(cell.href, 'key', cell.text)
      target.replaceChildren(
        ...(cell.small === undefined
          ? [shown]
          : [element('div', '', shown, element('div', 'small', cell.small))]),
      )
    })
  })
}
function shortened(text, max, cell) {
  const shown = elide(text, max)
  return { ...cell, text: shown, tooltip: shown === text ? '' : text }
}
const key = (row) =>
  shortened(keyText(row), 100, { className: 'key', href: `#${keyQuery('key', row)}` })
const clientName = (client) => (client.name === null ? 'unnamed' : escapeText(client.name))
const clientOrigin = (client) =>
  client.user ? `user ${escapeText(client.user)}, ${client.address}` : client.address
const clientText = (client) => `${elide(clientName(client), 60)} (${clientOrigin(client)})`
const holder = (row) => shortened(clientName(row), 60, { small: clientOrigin(row) })
function mode(row, ...notes) {
  if (row.limit !== null) notes.unshift(`weight ${row.weight}, limit ${row.limit}`)
  return {
    className: 'word',
    text: row.mode,
    small: notes.filter(Boolean).join(', ') || undefined,
  }
}
const STATE_NOTES = {
  disconnected: 'lease still runs',
  released: 'kept by min_hold',
  expired: 'kept by min_hold',
  outranked: 'lost a conflict',
}
const state = (row) => ({ className: 'word', text: row.state, small: STATE_NOTES[row.state] })
const lockCells = (row) => [
  key(row),
  holder(row),
  mode(
    row,
    row.holder_count > 1 && plural(row.holder_count, 'holder'),
    row.state !== 'held' && row.state,
  ),
  numberCell(duration(row.age)),
  numberCell(duration(row.remaining)),
  numberCell(count(row.waiters)),
]
const numberCell = (text) => ({ className: 'number', text })

// ---- Charts
// The samples survive a reload. Storage can be disabled or full, which costs only that.
const samples = []
try {
  samples.push(...JSON.parse(sessionStorage.samples))
} catch {
  /* none saved */
}
addEventListener('pagehide', () => {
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
    /* not saved */
  }
})
const since = (seconds) => {
  const last = samples[samples.length - 1]
  return samples.find((state) => last.uptime - state.uptime <= seconds) ?? last
}
function perSecond(select) {
  return samples
    .slice(1)
    .map(
      (state, at) =>
        (select(state) - select(samples[at])) / Math.max(state.uptime - samples[at].uptime, 0.001),
    )
}
// Estimates a quantile between two histogram snapshots by linear interpolation.
function quantile(before, after, fraction) {
  const counts = new Map(after.buckets.map(([end, n]) => [end, n]))
  for (const [end, n] of before.buckets) counts.set(end, counts.get(end) - n)
  const buckets = [...counts].sort((a, b) => a[0] - b[0])
  const all = buckets.reduce((sum, [, n]) => sum + n, 0)
  if (all <= 0) return null
  let left = fraction * all
  for (const [end, n] of buckets) {
    if (left <= n && n > 0) return end < 3e-6 ? 0 : end / 2 + ((end / 2) * left) / n
    left -= n
  }
  return null
}
const latencySeries = (select) =>
  samples.map((state, at) => {
    const from = samples
      .slice(0, at + 1)
      .find((earlier) => state.uptime - earlier.uptime <= WINDOW_S)
    return {
      median: quantile(select(from), select(state), 0.5),
      p99: quantile(select(from), select(state), 0.99),
    }
  })

const failedWaits = (state) =>
  Object.values(state.totals.failed_waits).reduce((sum, value) => sum + value, 0)

const TILES = [
  {
    name: 'Grants/s',
    value: () => last(perSecond((state) => state.totals.granted)),
    show: rate,
    line: () => perSecond((state) => state.totals.granted),
    note: () => `${rate(averaged((state) => state.totals.waiter_grants))}/s to waiters`,
  },
  {
    name: 'Keys held',
    value: (now) => now.held,
    show: count,
    line: () => samples.map((state) => state.held),
    note: (now) => (now.role === 'standby' ? 'replicated' : plural(now.connections, 'connection')),
  },
  {
    name: 'Requests waiting',
    value: (now) => now.waiting,
    show: count,
    line: () => samples.map((state) => state.waiting),
    note: (now) =>
      now.role === 'standby'
        ? 'replicated'
        : now.deferred > 0
          ? `${count(now.deferred)} deferred`
          : now.disconnected > 0
            ? `${count(now.disconnected)} disconnected`
            : '',
  },
  {
    name: 'Wait p99',
    value: () => last(waits)?.p99 ?? null,
    show: duration,
    line: () => waits.map((time) => time.p99 ?? 0),
    note: () => `median ${duration(last(waits)?.median ?? null)}`,
  },
  {
    name: 'Failed waits/s',
    value: () => averaged(failedWaits),
    show: rate,
    line: () => perSecond(failedWaits),
    note: (now) => `${count(failedWaits(now))} total`,
  },
  {
    name: 'Expirations/s',
    value: () => averaged((state) => state.totals.expired),
    show: rate,
    line: () => perSecond((state) => state.totals.expired),
    note: (now) => `${count(now.totals.expired)} total`,
  },
]
let waits = []
const last = (list) => list[list.length - 1] ?? null
function averaged(select) {
  const now = last(samples),
    then = since(10)
  return now === then ? 0 : (select(now) - select(then)) / (now.uptime - then.uptime)
}
for (const tile of TILES) {
  const svg = document.createElementNS('http://www.w3.org/2000/svg', 'svg')
  svg.setAttribute('viewBox', `0 0 ${POINTS - 1} 32`)
  svg.setAttribute('preserveAspectRatio', 'none')
  svg.setAttribute('aria-hidden', 'true')
  tile.paths = ['area', 'line'].map((name) => {
    const path = document.createElementNS(svg.namespaceURI, 'path')
    path.setAttribute('class', name)
    return svg.appendChild(path)
  })
  tile.fields = [element('div', 'value', '–'), element('div', 'note')]
  byId('tiles').append(
    element('div', 'tile', element('div', 'name', tile.name), ...tile.fields, svg),
  )
}
function draw(tile, values) {
  if (values.length < 2) return tile.paths.forEach((path) => path.setAttribute('d', ''))
  const top = Math.max(...values) || 1,
    from = POINTS - values.length
  const points = values
    .map((value, at) => `${from + at} ${(30.5 - (28 * value) / top).toFixed(2)}`)
    .join('L')
  tile.paths[0].setAttribute('d', `M${from} 32L${points}L${POINTS - 1} 32Z`)
  tile.paths[1].setAttribute('d', `M${points}`)
}

function show(now) {
  // Start again after a restart of the server, or after a gap that would fill the chart.
  const elapsed = now.uptime - last(samples)?.uptime
  if (!(elapsed >= 0 && elapsed < POINTS) || now.version !== last(samples).version)
    samples.length = 0
  samples.push(now)
  if (samples.length > POINTS) samples.shift()
  const role = byId('role')
  role.hidden = false
  role.className = `pill ${outage(now) ? 'down' : now.role}`
  setText(role, now.role)
  setText(byId('node'), escapeText(now.node))
  setText(byId('term'), `term ${now.term}`)
  setText(byId('uptime'), `up ${duration(now.uptime)}`)
  setText(byId('version'), `fairlock ${now.version}`)
  document.title = `${outage(now) ?? now.role} · ${escapeText(now.node)} · fairlock`
  waits = latencySeries((state) => state.histograms.wait)
  for (const tile of TILES) {
    const value = tile.value(now)
    setText(tile.fields[0], value === null ? '–' : tile.show(value))
    setText(tile.fields[1], tile.note(now))
    draw(tile, tile.line())
  }
  banners(now)
  cluster(now)
  const longest = Math.max(...now.contended_keys.map((row) => row.waited), 0.001)
  updateTable(
    byId('contended'),
    now.contended_keys.map((row) => [
      { ...key(row), className: 'key bar', barPercent: (100 * row.waited) / longest },
      numberCell(duration(row.waited)),
      numberCell(count(row.grants)),
      numberCell(count(row.failed_waits)),
      numberCell(count(row.waiters)),
      numberCell(duration(row.holder_age)),
    ]),
    'No recent waits.',
  )
  updateTable(byId('oldest'), now.oldest_locks.map(lockCells), 'No locks held.')
  setText(byId('seen'), now.scan_complete ? 'without election leaders' : 'scanning…')
}
function cluster(now) {
  const others = now.nodes.filter((node) => !node.local)
  const synced = others.filter((node) => node.up && node.synced && node.role === 'standby').length
  const mode = now.raft ? `Raft mode, ${plural(now.raft.voters, 'voter', 'voters')}: ` : ''
  setText(
    byId('cluster-hint'),
    mode +
      (now.not_ready_reason !== null
        ? now.not_ready_reason
        : now.nodes.length === 0
          ? 'Single node.'
          : now.role === 'active'
            ? `${synced} of ${others.length} standbys synced.`
            : now.active === null
              ? 'No active node known.'
              : `${escapeText(now.active)} is active.`),
  )
  const nodes =
    now.nodes.length > 0
      ? now.nodes
      : [
          {
            address: now.node,
            local: true,
            up: true,
            version: now.version,
            role: now.role,
            synced: true,
            lag: null,
            term: now.term,
          },
        ]
  updateTable(
    byId('nodes'),
    nodes.map((node) => [
      { text: escapeText(node.address), small: node.local ? 'this node' : '' },
      { text: node.up ? node.role : 'down', pill: `pill ${node.up ? node.role : 'down'}` },
      { text: node.up && node.version ? node.version : '–' },
      {
        text: !node.up
          ? '–'
          : node.role === 'active'
            ? 'source'
            : outage(now)
              ? '–'
              : node.synced
                ? 'synced'
                : 'syncing',
      },
      numberCell(node.lag === null || !node.up ? '–' : plural(node.lag, 'entry', 'entries')),
      numberCell(node.up ? String(node.term) : '–'),
    ]),
    '',
  )
}

// ---- Banners
const outage = (now) =>
  now.raft?.has_quorum === false ? 'no quorum' : now.active === null ? 'no active node' : null

// Nodes do not know each other's admin addresses. Assume that on every node the admin port is at
// the same distance from the client port, which holds on separate hosts and on a shared one.
function pageOf(address, now) {
  const port = (address) => Number(address.slice(address.lastIndexOf(':') + 1))
  try {
    const url = new URL(`${location.protocol}//${address}${location.pathname}${location.hash}`)
    url.port = location.port && Number(location.port) + port(address) - port(now.node)
    return link(url.href, '', escapeText(address))
  } catch {
    return escapeText(address)
  }
}
function banners(now) {
  const list = []
  const add = (level, title, ...content) =>
    list.push(element('div', `banner ${level}`, element('strong', '', title), ' ', ...content))
  const addresses = (nodes) => nodes.map((node) => escapeText(node.address)).join(', ')
  const actives = now.nodes.filter((node) => node.up && node.role === 'active'),
    down = now.nodes.filter((node) => !node.up)
  if (outage(now) === 'no quorum') {
    add(
      'critical',
      'No quorum',
      'This node cannot reach a majority of the voters. Unless the others can, no locks are being granted or renewed. If a majority is lost for good, see fairlock recover --help.',
    )
  } else if (outage(now)) {
    add(
      'critical',
      'No active node',
      'No locks are being granted or renewed',
      now.not_ready_reason === null ? '.' : `: ${escapeText(now.not_ready_reason)}.`,
    )
  } else if (now.role !== 'active') {
    add(
      'info',
      'This node is not active.',
      'It shows a replica. Rates and current incidents are on the active node, ',
      pageOf(now.active, now),
      '.',
    )
  } else if (now.not_ready_reason !== null) {
    add('warning', 'Not ready:', `${escapeText(now.not_ready_reason)}.`)
  }
  if (!now.raft && actives.length > 1) {
    add(
      'critical',
      'Split brain',
      `Several nodes are active: ${addresses(actives)}. Two clients can hold the same key.`,
    )
  } else if (now.since_split_brain !== null && now.since_split_brain < SPLIT_BRAIN_S) {
    const when = new Date(Date.now() - 1000 * now.since_split_brain)
    add(
      'critical',
      'Split brain',
      `Two nodes were active until about ${shortTime.format(when)}. Two clients may have held the same key. The incidents list the conflicting holders that remained.`,
    )
  }
  if (now.peer_problem !== null) {
    add('warning', 'Problem between nodes:', `${escapeText(now.peer_problem)}.`)
  }
  if (now.raft && down.length > 0) {
    add(
      'warning',
      `Cannot reach ${addresses(down)}.`,
      `The cluster serves only while a majority of its ${plural(now.raft.voters, 'voter')} is up.`,
    )
  } else if (now.role === 'active' && down.length > 0) {
    add(
      'warning',
      `Cannot reach ${addresses(down)}.`,
      'A node that is cut off but still running becomes active too, which is a split brain.',
    )
  }
  // Screen readers announce every replacement.
  const next = byId('banners').cloneNode()
  next.append(...list)
  if (!next.isEqualNode(byId('banners'))) byId('banners').replaceChildren(...list)
}

// ---- Views. The URL's fragment selects one: #key=KEY, #key_hex=HEX, #prefix=PREFIX or the overview.
// A response for an earlier view or page is discarded, so changing either replaces this object.
let view
const shortTime = new Intl.DateTimeFormat(undefined, { timeStyle: 'short' })
function navigate() {
  const query = new URLSearchParams(location.hash.slice(1))
  const [key, key_hex, prefix] = ['key', 'key_hex', 'prefix'].map((name) => query.get(name))
  const opened = key ? { key } : /^([0-9a-f]{2})+$/i.test(key_hex) ? { key: null, key_hex } : null
  view = {
    opened,
    prefix: opened ? null : prefix,
    rows: [],
    holdersAfter: null,
    incidentsBefore: null,
  }
  byId('queue').hidden = opened === null
  byId('results').hidden = view.prefix === null
  byId('overview').hidden = opened !== null || view.prefix !== null
  byId('prefix').value = opened?.key ?? view.prefix ?? ''
  byId('kind').value = ''
  for (const id of ['locks', 'holders', 'waiters', 'incidents'])
    updateTable(byId(id), [], 'Loading…')
  for (const id of ['found', 'holder-count', 'queue-count']) setText(byId(id), '')
  for (const id of ['more', 'holder-page', 'incident-page']) byId(id).hidden = true
  setText(byId('queue-key'), opened ? keyText(opened) : '')
  setText(
    byId('incident-hint'),
    opened
      ? 'of this key, on this node'
      : view.prefix
        ? 'of these keys, on this node'
        : 'on this node',
  )
  scrollTo(0, 0)
  Promise.all([refreshView(), view.prefix !== null && find()]).catch(showError)
}
function turnPage(change) {
  view = { ...view, ...change }
  refreshView().catch(showError)
}
const refreshView = () => Promise.all([refreshKey(view), refreshIncidents(view)])

// A search can scan the whole table, so it is not repeated automatically.
const byKey = new Intl.Collator('en', { numeric: true })
async function find(after) {
  const { prefix, rows } = view
  byId('more').hidden = true
  const cursor = after ? `&${keyQuery('after', after)}` : ''
  let page
  try {
    page = await fetchJson(`locks.json?limit=200&prefix=${encodeURIComponent(prefix)}${cursor}`)
  } catch (error) {
    if (rows !== view.rows) return
    updateTable(byId('locks'), rows.map(lockCells), 'No results.')
    setText(byId('found'), `The search failed (${error.message}). Search again to retry.`)
    return
  }
  if (rows !== view.rows) return
  rows.push(...page.locks)
  rows.sort((a, b) => byKey.compare(keyText(a), keyText(b)))
  updateTable(byId('locks'), rows.map(lockCells), 'No matching key is held.')
  byId('more').hidden = page.next === null
  byId('more').onclick = () => {
    find(page.next).catch(showError)
  }
  byId('found').replaceChildren(
    `${plural(rows.length, 'lock')}${page.next === null ? '' : ' and more'}, as of ${new Date().toLocaleTimeString()}`,
    ...(prefix
      ? ['. Open ', link(key({ key: prefix }).href, 'key', key({ key: prefix }).text)]
      : []),
  )
}
async function refreshKey(request) {
  if (request.opened === null) return
  const query = keyQuery('key', request.opened)
  const queue = await fetchJson(`waiters.json?limit=50&${query}`)
  const page = await fetchJson(`holders.json?limit=50&after=${request.holdersAfter ?? ''}&${query}`)
  if (request !== view) return
  setText(byId('holder-count'), page.count === 0 ? '' : plural(page.count, 'holder'))
  updateTable(
    byId('holders'),
    page.holders.map((row) => [
      holder(row),
      state(row),
      mode(row),
      { className: 'key token', text: row.token },
      shortened(escapeText(row.value ?? '–'), 60, {}),
      numberCell(duration(row.age)),
      numberCell(duration(row.remaining)),
    ]),
    page.count === 0 ? 'No holders.' : 'No more holders.',
  )
  pager(byId('holder-page'), 'holdersAfter', page.next, 'Next page', 'First page')
  setText(
    byId('queue-count'),
    queue.count === 0
      ? ''
      : queue.count > queue.waiters.length
        ? `the first ${queue.waiters.length} of ${plural(queue.count, 'request')}`
        : plural(queue.count, 'request'),
  )
  updateTable(
    byId('waiters'),
    queue.waiters.map((row) => [
      holder(row),
      mode(row),
      numberCell(String(row.position)),
      numberCell(duration(row.waited)),
    ]),
    'No waiters.',
  )
}
async function refreshIncidents(request) {
  const scope = request.opened
    ? keyQuery('key', request.opened)
    : `prefix=${encodeURIComponent(request.prefix ?? '')}`
  const page = await fetchJson(
    `incidents.json?limit=20&kind=${byId('kind').value}&before=${request.incidentsBefore ?? ''}&${scope}`,
  )
  if (request !== view) return
  updateTable(
    byId('incidents'),
    page.incidents.map((row) => [
      {
        className: 'word',
        text: `${duration(Math.max(row.age, 1))} ago`,
        small: new Date(1000 * row.time).toLocaleString(),
      },
      {
        text: row.message,
        small:
          [row.reason, row.by && `by ${clientText(row.by)}`].filter(Boolean).join(' ') || undefined,
      },
      row.key === undefined
        ? { text: '' }
        : { ...key(row), small: row.token === null ? undefined : `token ${row.token}` },
      row.client === null ? { text: '' } : holder(row.client),
    ]),
    'No incidents.',
  )
  pager(byId('incident-page'), 'incidentsBefore', page.next, 'Older', 'Latest')
}
// Makes `button` move the view's `cursor` to `next` or, from the last page, back to the first.
function pager(button, cursor, next, nextLabel, firstLabel) {
  button.hidden = next === null && view[cursor] === null
  setText(button, next === null ? firstLabel : nextLabel)
  button.onclick = () => turnPage({ [cursor]: next })
}
byId('search').addEventListener('submit', (event) => {
  event.preventDefault()
  const hash = `#prefix=${encodeURIComponent(byId('prefix').value)}`
  if (location.hash === hash) navigate()
  else location.hash = hash
})
byId('kind').addEventListener('change', () => turnPage({ incidentsBefore: null }))
addEventListener('hashchange', navigate)

// ---- Polling
class NetworkError extends Error {}
async function fetchJson(path) {
  let response, text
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
  if (!response.ok) {
    let reason = text.trim()
    try {
      reason = JSON.parse(text).error
    } catch {
      /* plain text */
    }
    throw new Error(`HTTP ${response.status}: ${reason}`)
  }
  return JSON.parse(text)
}
let lastUpdated = null,
  shown = null
function showError(error) {
  const [status, summary] =
    error instanceof NetworkError
      ? ['unreachable', 'The node cannot be reached']
      : ['error', 'The page could not be updated']
  const when = lastUpdated === null ? '' : ` Last updated at ${lastUpdated.toLocaleTimeString()}.`
  byId('error').hidden = false
  setText(byId('error'), `${summary} (${error.message}).${when} Retrying…`)
  byId('main').classList.add('stale')
  byId('live').className = 'off'
  setText(byId('live'), status)
  // The role may have changed since the last update.
  byId('role').className = 'pill unknown'
  if (shown !== null) {
    setText(byId('role'), `was ${shown.role}`)
    document.title = `${status} · ${escapeText(shown.node)} · fairlock`
  }
}
let timer = null,
  busy = false
async function poll() {
  clearTimeout(timer)
  if (busy || document.hidden) return
  busy = true
  try {
    const status = await fetchJson('status.json')
    show(status)
    shown = status
    await refreshView()
    lastUpdated = new Date()
    byId('error').hidden = true
    byId('main').classList.remove('stale')
    byId('live').className = outage(status) ? 'off' : 'on'
    setText(byId('live'), outage(status) ?? 'live')
  } catch (error) {
    showError(error)
  } finally {
    busy = false
  }
  timer = setTimeout(poll, POLL_MS)
}
document.addEventListener('visibilitychange', () => {
  if (document.hidden) {
    byId('live').className = ''
    setText(byId('live'), 'paused')
  } else poll()
})
navigate()
poll()
