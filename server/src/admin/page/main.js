// Starts the page, and polls the node.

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

    await Promise.all([refreshView(), refreshUsers(status)])
    lastUpdated = new Date()
    showLive(status)
  } catch (error) {
    showError(error)
  } finally {
    isPolling = false
  }

  pollTimer = setTimeout(poll, POLL_MS)
}

function showStatus(status) {
  addSample(status)

  showBanners(status)
  showHeader(status)
  for (const tile of TILES) showTile(tile, status)
  showCluster(status)
  showTopKeys(status)
}

function showLive(status) {
  byId('error').hidden = true
  byId('main').classList.remove('stale')
  showIndicator(status)
}

function showError(error) {
  const isUnreachable = error instanceof NetworkError
  const label = isUnreachable ? 'unreachable' : 'error'
  const summary = isUnreachable ? 'The node cannot be reached' : 'The page could not be updated'
  const when = lastUpdated === null ? '' : ` Last updated at ${lastUpdated.toLocaleTimeString()}.`

  byId('error').hidden = false
  setText(byId('error'), `${summary} (${error.message}).${when} Retrying…`)
  byId('main').classList.add('stale')
  setIndicator('critical', label)

  // The role may have changed since the last update.
  byId('role').className = 'pill unknown'
  if (shownStatus !== null) {
    setText(byId('role'), `was ${shownStatus.role}`)
    document.title = `${label} · ${escapeText(shownStatus.node)} · fairlock`
  }
}

// The views restore their own positions, once their tables are filled.
history.scrollRestoration = 'manual'

loadSamples()
for (const tile of TILES) tile.elements = createTile(tile.name)

addEventListener('pagehide', saveSamples)
addEventListener('hashchange', navigate)
addEventListener('scroll', saveScrollPosition)
byId('search').addEventListener('submit', submitSearch)
byId('refresh').addEventListener('click', reloadView)
byId('kind').addEventListener('change', ({ target }) => {
  turnPage({ incidentKind: target.value, incidentsBefore: null })
})
document.addEventListener('visibilitychange', () => {
  if (document.hidden) setIndicator('', 'paused')
  else poll()
})

navigate()
poll()
