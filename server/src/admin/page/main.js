// Starts the page, and polls the node.

import { fetchJson, POLL_MS } from './api.js'
import { showBanners } from './banners.js'
import { showCluster } from './cluster.js'
import { byId } from './dom.js'
import { showHeader } from './header.js'
import { showError, showLive, showPaused } from './indicator.js'
import { addSample, loadSamples, saveSamples } from './samples.js'
import { setShownStatus } from './state.js'
import { showTiles } from './tiles.js'
import { showTopKeys } from './top-keys.js'
import { refreshUsers } from './users.js'
import {
  filterIncidents,
  navigate,
  refreshView,
  reloadView,
  saveScrollPosition,
  submitSearch,
} from './views.js'

/** @import { Status } from './json.js' */

/** @type {number | undefined} */
let pollTimer
let isPolling = false

/** Updates the page and schedules the next poll. Polling pauses while the page is hidden. */
async function poll() {
  clearTimeout(pollTimer)
  if (isPolling || document.hidden) return

  isPolling = true
  try {
    /** @type {Status} */
    const status = await fetchJson('status.json')
    showStatus(status)
    setShownStatus(status)

    await Promise.all([refreshView(), refreshUsers(status)])
    showLive(status)
  } catch (error) {
    showError(/** @type {Error} */ (error))
  } finally {
    isPolling = false
  }

  pollTimer = setTimeout(poll, POLL_MS)
}

/** @param {Status} status */
function showStatus(status) {
  addSample(status)

  showBanners(status)
  showHeader(status)
  showTiles(status)
  showCluster(status)
  showTopKeys(status)
}

// The views restore their own positions, once their tables are filled.
history.scrollRestoration = 'manual'

loadSamples()

addEventListener('pagehide', saveSamples)
addEventListener('hashchange', navigate)
addEventListener('scroll', saveScrollPosition)
byId('search').addEventListener('submit', submitSearch)
byId('refresh').addEventListener('click', reloadView)
byId('kind').addEventListener('change', filterIncidents)
document.addEventListener('visibilitychange', () => {
  if (document.hidden) showPaused()
  else poll()
})

navigate()
poll()
