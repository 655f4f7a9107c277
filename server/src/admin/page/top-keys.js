// The overview's tables of contended keys and oldest locks.

import { activeNodeLink } from 'page/active-link.js'
import { outage } from 'page/banners.js'
import { keyCell, lockCells } from 'page/cells.js'
import { byId, setChildren, setText } from 'page/dom.js'
import { formatCount, formatDuration } from 'page/format.js'
import { numberCell, updateTable } from 'page/table.js'

/** @import { Status } from 'page/json.js' */

/** @param {Status} status */
export function showTopKeys(status) {
  const isActive = status.role === 'active'
  byId('contention').hidden = !isActive
  byId('replicated-queues').hidden = isActive

  if (isActive) showContendedKeys(status)
  else showReplicatedQueues(status)
  showOldestLocks(status)
}

/** @param {Status} status */
function showContendedKeys(status) {
  const longest = Math.max(...status.contended_keys.map((row) => row.waited), 0.001)
  const rows = status.contended_keys.map((row) => [
    { ...keyCell(row), className: 'key bar', barPercent: (100 * row.waited) / longest },
    numberCell(formatDuration(row.waited)),
    numberCell(formatCount(row.grants)),
    numberCell(formatCount(row.failed_waits)),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable('contended', rows, 'No recent waits.')
}

/**
 * Only the active node records the waits that have ended. Other nodes know the present queues.
 *
 * @param {Status} status
 */
function showReplicatedQueues(status) {
  const queued = status.contended_keys.filter((row) => row.waiters > 0)
  queued.sort((a, b) => b.waiters - a.waiters)
  const rows = queued.map((row) => [
    keyCell(row),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable('queues', rows, 'No waiters.')

  /** @type {(Node | string)[]} */
  const hint = ['Contended keys are on the active node']
  if (!outage(status)) hint.push(', ', activeNodeLink(status))
  setChildren(byId('queues-hint'), ...hint)
}

/** @param {Status} status */
function showOldestLocks(status) {
  let emptyText = 'No locks held, other than by election leaders.'
  if (status.held === 0) emptyText = 'No locks held.'
  else if (!status.scan_complete) emptyText = 'Scanning…'

  updateTable('oldest', status.oldest_locks.map(lockCells), emptyText)
  setText(byId('seen'), status.scan_complete ? 'without election leaders' : 'scanning…')
}
