// The holders and the queue of one key.

import { fetchJson } from 'page/api.js'
import { holderCells, waiterCells } from 'page/cells.js'
import { byId, setText } from 'page/dom.js'
import { plural } from 'page/format.js'
import { updatePager } from 'page/pager.js'
import { evictCommand } from 'page/shell.js'
import { view } from 'page/state.js'
import { updateTable } from 'page/table.js'
import { keyQuery } from 'page/text.js'

/** @import { HolderPage, Queue } from 'page/json.js' */
/** @import { TurnPage, View } from 'page/state.js' */

/**
 * @param {View} requestedView
 * @param {TurnPage} turnPage
 */
export async function refreshKey(requestedView, turnPage) {
  const { openedKey, holdersAfter } = requestedView
  if (openedKey === null) return

  const query = keyQuery('key', openedKey)
  /** @type {Queue} */
  const queue = await fetchJson(`waiters.json?limit=50&${query}`)
  /** @type {HolderPage} */
  const page = await fetchJson(`holders.json?limit=50&after=${holdersAfter ?? ''}&${query}`)
  if (requestedView !== view) return

  setText(byId('holder-count'), page.count === 0 ? '' : plural(page.count, 'holder'))
  const emptyText = page.count === 0 ? 'No holders.' : 'No more holders.'
  updateTable('holders', page.holders.map(holderCells), emptyText)
  updatePager('holder', {
    current: holdersAfter,
    next: page.next,
    turnTo: (cursor) => turnPage({ holdersAfter: cursor }),
  })

  const command = evictCommand(openedKey)
  byId('evict').hidden = command === null || page.count === 0
  setText(byId('evict-command'), command ?? '')

  setText(byId('queue-count'), queueSummary(queue))
  updateTable('waiters', queue.waiters.map(waiterCells), 'No waiters.')
}

/** @param {Queue} queue */
function queueSummary({ count, waiters }) {
  if (count === 0) return ''
  const total = plural(count, 'request')
  return count > waiters.length ? `the first ${waiters.length} of ${total}` : total
}
