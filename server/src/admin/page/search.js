// The search for held keys.

import { fetchFirstMatch, fetchJson } from 'page/api.js'
import { keyCell, lockCells } from 'page/cells.js'
import { byId, setChildren, setText, typedById } from 'page/dom.js'
import { plural } from 'page/format.js'
import { shownStatus, view } from 'page/state.js'
import { cellContent, LOADING, updateTable } from 'page/table.js'
import { displayKey, keyQuery, keySpellings } from 'page/text.js'

/** @import { HolderPage, Key, Lock, LockPage } from 'page/json.js' */
/** @import { View } from 'page/state.js' */

const LOCKS_PER_PAGE = 200
/** A search can scan the whole table, so it refreshes only if that has at most this many keys. */
const MAX_KEYS_TO_REFRESH = 10_000

const keyCollator = new Intl.Collator('en', { numeric: true })
const moreButton = typedById('more', HTMLButtonElement)

/**
 * @typedef {object} SearchResult
 * @property {Key} prefix The spelling of the search text that was used.
 * @property {Lock[]} exact The locks whose whole key is a spelling of the search text.
 * @property {Lock[]} locks The locks that start with `prefix`.
 * @property {boolean} isSample Whether the first page did not hold all of them.
 * @property {?Key} next The cursor for the next page.
 * @property {Date} time When the first page was read.
 */

/**
 * @typedef {object} Search
 * @property {Key[]} spellings The keys that the search text may stand for.
 * @property {?string} user Restricts the search to the locks of this user.
 * @property {?SearchResult} result
 * @property {?Error} error
 * @property {boolean} isRunning
 */

/**
 * @param {string} text
 * @param {?string} user
 * @returns {Search}
 */
export function createSearch(text, user) {
  return { spellings: keySpellings(text), user, result: null, error: null, isRunning: false }
}

/**
 * Returns whether a search has results that are not refreshed.
 *
 * @param {?Search} search
 */
export function isSnapshot(search) {
  if (!search?.result) return false
  return search.result.isSample || (shownStatus?.keys ?? 0) > MAX_KEYS_TO_REFRESH
}

/**
 * Runs a new search, or repeats one whose results are no snapshot.
 *
 * @param {View} view
 */
export async function refreshSearch({ search }) {
  if (search === null || search.isRunning || search.error !== null) return

  if (isSnapshot(search)) showSearchSummary(search)
  else await runSearch(search, () => findLocks(search))
}

/**
 * Replaces the result of `search` with that of `find`.
 *
 * @param {Search} search
 * @param {() => Promise<SearchResult>} find
 */
async function runSearch(search, find) {
  const isRefresh = search.result !== null && !isSnapshot(search)
  search.isRunning = true
  moreButton.disabled = true

  try {
    search.result = await find()
  } catch (error) {
    // The next poll retries a refresh. Other searches may be too expensive for that.
    if (isRefresh) throw error
    search.error = /** @type {Error} */ (error)
  } finally {
    search.isRunning = false
  }

  if (search === view.search) showSearch(search)
}

/**
 * @param {Key} prefix
 * @param {?string} user
 */
function locksPath(prefix, user) {
  const filter = user === null ? '' : `&user=${encodeURIComponent(user)}`
  return `locks.json?limit=${LOCKS_PER_PAGE}&${keyQuery('prefix', prefix)}${filter}`
}

/**
 * @param {Search} search
 * @returns {Promise<SearchResult>}
 */
async function findLocks({ spellings, user }) {
  /** @param {Key} prefix */
  const path = (prefix) => locksPath(prefix, user)
  /** @param {LockPage} page */
  const hasMatch = (page) => page.locks.length > 0
  const { spelling, page } = await fetchFirstMatch(spellings, path, hasMatch)

  // The server lists keys in an arbitrary order. A sorted sample would seem to have no gaps.
  const isSample = page.next !== null
  if (!isSample) {
    page.locks.sort((a, b) => keyCollator.compare(displayKey(a).text, displayKey(b).text))
  }

  const exact = user === null ? await findExactLocks(spellings) : []
  return { prefix: spelling, exact, locks: page.locks, isSample, next: page.next, time: new Date() }
}

/** @param {Key[]} spellings */
async function findExactLocks(spellings) {
  const locks = []
  for (const spelling of spellings.filter(({ key }) => key !== '')) {
    /** @type {HolderPage} */
    const page = await fetchJson(`holders.json?limit=1&${keyQuery('key', spelling)}`)
    locks.push(...page.holders)
  }
  return locks
}

/**
 * @param {SearchResult} result
 * @param {?string} user
 * @param {Key} after
 * @returns {Promise<SearchResult>}
 */
async function findMoreLocks(result, user, after) {
  /** @type {LockPage} */
  const page = await fetchJson(`${locksPath(result.prefix, user)}&${keyQuery('after', after)}`)
  return { ...result, locks: [...result.locks, ...page.locks], next: page.next }
}

/**
 * Returns the exact matches and then the others, with each key once.
 *
 * @param {SearchResult} result
 */
function listedLocks({ exact, locks }) {
  /** @param {Lock} lock */
  const identify = (lock) => keyQuery('key', lock)
  // A key keeps its first position in a map, but has its last value. The list's row is preferred,
  // because it skips a holder that has lost a conflict.
  const byKey = new Map([...exact, ...locks].map((lock) => [identify(lock), lock]))
  return [...byKey.values()]
}

/** @param {Search} search */
export function showSearch(search) {
  const { result, error } = search
  if (result !== null) {
    updateTable('locks', listedLocks(result).map(lockCells), 'No matching key is held.')
  } else {
    updateTable('locks', [], error === null ? LOADING : 'No results.')
  }

  moreButton.hidden = !result?.next || error !== null
  moreButton.disabled = search.isRunning
  if (result?.next) {
    const after = result.next
    moreButton.onclick = () => runSearch(search, () => findMoreLocks(result, search.user, after))
  }
  showSearchSummary(search)
}

/** @param {Search} search */
function showSearchSummary(search) {
  const { result, error } = search
  byId('snapshot').hidden = !isSnapshot(search)
  setText(byId('snapshot-time'), result?.time.toLocaleTimeString() ?? '')

  if (error !== null) {
    setText(byId('found'), `The search failed (${error.message}). Search again to retry.`)
  } else if (result === null) {
    setText(byId('found'), '')
  } else if (result.prefix.key === '') {
    setText(byId('found'), describeResult(result))
  } else {
    const open = cellContent(keyCell(result.prefix))
    setChildren(byId('found'), `${describeResult(result)}. Open `, open)
  }
}

/** @param {SearchResult} result */
function describeResult(result) {
  const count = plural(listedLocks(result).length, 'lock')
  if (!result.isSample) return count

  const order = result.exact.length > 0 ? 'the exact match, then unsorted' : 'unsorted'
  return result.next === null ? `All ${count}, ${order}` : `A sample of ${count}, ${order}`
}
