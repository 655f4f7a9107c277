// The overview's table of users.

import { fetchJson } from 'page/api.js'
import { keyCell } from 'page/cells.js'
import { byId, setText } from 'page/dom.js'
import { formatBytes, formatCount, formatDuration } from 'page/format.js'
import { numberCell, updateTable } from 'page/table.js'
import { escapeText } from 'page/text.js'

/** @import { Lock, Status, User, Users } from 'page/json.js' */
/** @import { Cell } from 'page/table.js' */

/** Of more users than this, the table shows those with the oldest locks. */
const MAX_USER_ROWS = 100

/** @param {Status} status */
export async function refreshUsers(status) {
  if (byId('overview').hidden) return

  /** @type {Users} */
  const { users } = await fetchJson('users.json')
  const isActive = status.role === 'active'
  const rows = selectUsers(users).map((user) => userCells(user, isActive))

  // The list always has an entry for the clients without a user.
  byId('user-list').hidden = users.length === 1
  updateTable('users', rows, 'No users.')

  let hint = 'counts since this node started'
  if (rows.length < users.length) {
    hint = `the ${rows.length} with the oldest locks of ${formatCount(users.length)}, ${hint}`
  }
  setText(byId('users-hint'), hint)
}

/**
 * Returns the users to show, in their original order.
 *
 * @param {User[]} users
 */
function selectUsers(users) {
  /** @param {User} user */
  const age = (user) => user.oldest_lock?.age ?? -1
  const oldestFirst = users.toSorted((a, b) => age(b) - age(a))
  const selected = new Set(oldestFirst.slice(0, MAX_USER_ROWS))
  return users.filter((user) => selected.has(user))
}

/**
 * @param {User} user
 * @param {boolean} isActive
 * @returns {Cell[]}
 */
function userCells(user, isActive) {
  /**
   * Only the active node ends leases and waits.
   *
   * @param {number} count
   */
  const activeCount = (count) => numberCell(isActive ? formatCount(count) : '–')

  return [
    userNameCell(user.user),
    oldestLockCell(user.oldest_lock),
    numberCell(formatCount(user.holders)),
    numberCell(formatCount(user.waiters)),
    numberCell(formatBytes(user.memory_used)),
    activeCount(user.expired),
    activeCount(user.failed_waits),
    numberCell(user.logins.map(formatCount).join(' / ') || '–'),
  ]
}

/**
 * @param {?string} name
 * @returns {Cell}
 */
function userNameCell(name) {
  if (name === null) return { text: 'No user', small: 'or a removed one' }
  return { className: 'client', text: escapeText(name) }
}

/**
 * @param {?Lock} lock
 * @returns {Cell}
 */
function oldestLockCell(lock) {
  if (lock === null) return { text: '–' }
  return { ...keyCell(lock), small: `held for ${formatDuration(lock.age)}` }
}
