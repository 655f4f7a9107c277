// The overview's table of users.

import { fetchJson } from 'page/api.js'
import { keyCell } from 'page/cells.js'
import { byId, setText } from 'page/dom.js'
import { formatBytes, formatCount, formatDuration } from 'page/format.js'
import { numberCell, updateTable } from 'page/table.js'
import { escapeText } from 'page/text.js'

/** @import { Lock, Status, User, Users } from 'page/json.js' */
/** @import { Cell } from 'page/table.js' */

/** Of more users than this, the table shows a selection until it is expanded. */
const MAX_USER_ROWS = 15
/** The number of those rows that are reserved for the users with the most waiters. */
const WAITING_USER_ROWS = 5

let isExpanded = false

/** @param {Status} status */
export async function refreshUsers(status) {
  if (byId('overview').hidden) return

  /** @type {Users} */
  const { users } = await fetchJson('users.json')

  // The first entry stands for the clients without a user.
  const [unnamed, ...named] = users
  byId('user-list').hidden = named.length === 0
  showUsers(isUnused(unnamed) ? named : [...named, unnamed], status.role === 'active')
}

/** @param {User} user */
function isUnused({ memory_used, expired, evicted, failed_waits, logins }) {
  return [memory_used, expired, evicted, failed_waits, ...logins].every((count) => count === 0)
}

/**
 * @param {User[]} users
 * @param {boolean} isActive
 */
function showUsers(users, isActive) {
  const shown = isExpanded ? users : selectUsers(users)
  const rows = shown.map((user) => userCells(user, isActive))
  updateTable('users', rows, 'No users.')

  let hint = 'counts since this node started'
  if (shown.length < users.length) {
    hint = `${shown.length} of ${formatCount(users.length)}, by oldest lock and waiters; ${hint}`
  }
  setText(byId('users-hint'), hint)

  const button = byId('all-users')
  button.hidden = users.length <= MAX_USER_ROWS
  setText(button, isExpanded ? 'Show fewer' : 'Show all')
  button.onclick = () => {
    isExpanded = !isExpanded
    showUsers(users, isActive)
  }
}

/**
 * Returns the users with the most waiters and with the oldest locks, in their original order.
 *
 * @param {User[]} users
 */
function selectUsers(users) {
  const waiting = users.filter((user) => user.waiters > 0).sort((a, b) => b.waiters - a.waiters)

  /** @param {User} user */
  const age = (user) => user.oldest_lock?.age ?? -1
  const oldestFirst = users.toSorted((a, b) => age(b) - age(a) || b.memory_used - a.memory_used)

  const ranked = new Set([...waiting.slice(0, WAITING_USER_ROWS), ...oldestFirst])
  const selected = new Set([...ranked].slice(0, MAX_USER_ROWS))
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
    memoryCell(user),
    activeCount(user.expired),
    activeCount(user.evicted),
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
  return { className: 'client', text: escapeText(name), href: `#user=${encodeURIComponent(name)}` }
}

/**
 * @param {User} user
 * @returns {Cell}
 */
function memoryCell({ memory_used, max_memory }) {
  const small = max_memory === null ? undefined : `of ${formatBytes(max_memory)}`
  return { ...numberCell(formatBytes(memory_used)), small }
}

/**
 * @param {?Lock} lock
 * @returns {Cell}
 */
function oldestLockCell(lock) {
  if (lock === null) return { text: '–' }
  return { ...keyCell(lock), small: `held for ${formatDuration(lock.age)}` }
}
