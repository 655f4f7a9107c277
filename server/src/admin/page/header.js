// The header: the node's role, address and version.

import { bannerLevel, outage } from 'page/banners.js'
import { byId, setText } from 'page/dom.js'
import { formatDuration } from 'page/format.js'
import { escapeText } from 'page/text.js'

/** @import { Status } from 'page/json.js' */

/**
 * Sums up the banners in a few words. Returns `null` if none of them reports a problem.
 *
 * @param {Status} status
 */
export function trouble(status) {
  if (outage(status)) return outage(status)
  if (status.problems.some((problem) => problem.refuses_clients)) return 'refusing clients'
  return bannerLevel() === null ? null : 'needs attention'
}

/**
 * Takes its colour from the banners, so they must be shown first.
 *
 * @param {Status} status
 */
export function showHeader(status) {
  const role = byId('role')
  role.hidden = false
  role.className = `pill ${bannerLevel() ?? status.role}`
  setText(role, status.role)

  setText(byId('node'), escapeText(status.node))
  setText(byId('term'), `term ${status.term}`)
  setText(byId('uptime'), `up ${formatDuration(status.uptime)}`)
  setText(byId('version'), `fairlock ${status.version}`)
  document.title = `${trouble(status) ?? status.role} · ${escapeText(status.node)} · fairlock`
}
