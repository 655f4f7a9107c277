// Shows whether the page is current, or why it could not be updated.

import { NetworkError } from 'page/api.js'
import { bannerLevel } from 'page/banners.js'
import { byId, setText } from 'page/dom.js'
import { trouble } from 'page/header.js'
import { isSnapshot } from 'page/search.js'
import { shownStatus, view } from 'page/state.js'
import { replacePlaceholders } from 'page/table.js'
import { escapeText } from 'page/text.js'

/** @import { Status } from 'page/json.js' */

/**
 * The time of the last complete update.
 *
 * @type {?Date}
 */
let lastUpdated = null

/**
 * Marks the page as current after a complete update.
 *
 * @param {Status} status
 */
export function showLive(status) {
  lastUpdated = new Date()
  byId('error').hidden = true
  byId('main').classList.remove('stale')

  const summary = trouble(status)
  if (summary !== null) setIndicator(bannerLevel() ?? '', summary)
  else if (isSnapshot(view.search)) setIndicator('', 'snapshot')
  else if (view.incidentsBefore !== null) setIndicator('', 'older incidents')
  else setIndicator('on', 'live')
}

export function showPaused() {
  setIndicator('', 'paused')
}

/** @param {Error} error */
export function showError(error) {
  const isUnreachable = error instanceof NetworkError
  const label = isUnreachable ? 'unreachable' : 'error'
  const summary = isUnreachable ? 'The node cannot be reached' : 'The page could not be updated'
  const when = lastUpdated === null ? '' : ` Last updated at ${lastUpdated.toLocaleTimeString()}.`

  byId('error').hidden = false
  setText(byId('error'), `${summary} (${error.message}).${when} Retrying…`)
  byId('main').classList.add('stale')
  setIndicator('critical', label)
  replacePlaceholders('Not available.')

  // The role may have changed since the last update.
  byId('role').className = 'pill unknown'
  if (shownStatus !== null) {
    setText(byId('role'), `was ${shownStatus.role}`)
    document.title = `${label} · ${escapeText(shownStatus.node)} · fairlock`
  }
}

/**
 * @param {string} className
 * @param {string} text
 */
function setIndicator(className, text) {
  byId('live').className = className
  setText(byId('live'), text)
}
