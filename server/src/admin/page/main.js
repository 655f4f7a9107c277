// Starts the page, and polls the node.

import { fetchJson, POLL_MS } from 'page/api.js'
import { showBanners } from 'page/banners.js'
import { showCluster } from 'page/cluster.js'
import { byId } from 'page/dom.js'
import { showHeader } from 'page/header.js'
import { showError, showLive, showPaused } from 'page/indicator.js'
import { addSample, loadSamples, saveSamples } from 'page/samples.js'
import { setShownStatus } from 'page/state.js'
import { showTiles } from 'page/tiles.js'
import { showTopKeys } from 'page/top-keys.js'
import { refreshUsers } from 'page/users.js'
import {
  filterIncidents,
  navigate,
  refreshView,
  reloadView,
  saveScrollPosition,
  submitSearch,
} from 'page/views.js'

/** @import { Status } from 'page/json.js' */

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
