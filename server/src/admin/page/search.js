// The search for held keys.

const LOCKS_PER_PAGE = 200
/** A search can scan the whole table, so it refreshes only if that has at most this many keys. */
const MAX_KEYS_TO_REFRESH = 10_000

const keyCollator = new Intl.Collator('en', { numeric: true })

/**
 * @typedef {object} SearchResult
 * @property {object} prefix The spelling of the search text that was used.
 * @property {object[]} exact The locks whose whole key is a spelling of the search text.
 * @property {object[]} locks The locks that start with `prefix`.
 * @property {boolean} isSample Whether the first page did not hold all of them.
 * @property {?object} next The cursor for the next page.
 * @property {Date} time When the first page was read.
 */

function createSearch(text) {
  return { spellings: keySpellings(text), result: null, error: null, isRunning: false }
}

/** Returns whether a search has results that are not refreshed. */
function isSnapshot(search) {
  if (!search?.result) return false
  return search.result.isSample || shownStatus?.keys > MAX_KEYS_TO_REFRESH
}

/** Runs a new search, or repeats one whose results are no snapshot. */
async function refreshSearch({ search }) {
  if (search === null || search.isRunning || search.error !== null) return

  if (isSnapshot(search)) showSearchSummary(search)
  else await runSearch(search, () => findLocks(search.spellings))
}

/** Replaces the result of `search` with that of `find`. */
async function runSearch(search, find) {
  const isRefresh = search.result !== null && !isSnapshot(search)
  search.isRunning = true
  byId('more').disabled = true

  try {
    search.result = await find()
  } catch (error) {
    // The next poll retries a refresh. Other searches may be too expensive for that.
    if (isRefresh) throw error
    search.error = error
  } finally {
    search.isRunning = false
  }

  if (search === view.search) showSearch(search)
}

async function findLocks(spellings) {
  const path = (prefix) => `locks.json?limit=${LOCKS_PER_PAGE}&${keyQuery('prefix', prefix)}`
  const { spelling, page } = await fetchFirstMatch(spellings, path, 'locks')

  // The server lists keys in an arbitrary order. A sorted sample would seem to have no gaps.
  const isSample = page.next !== null
  if (!isSample) {
    page.locks.sort((a, b) => keyCollator.compare(displayKey(a).text, displayKey(b).text))
  }

  const exact = await findExactLocks(spellings)
  return { prefix: spelling, exact, locks: page.locks, isSample, next: page.next, time: new Date() }
}

async function findExactLocks(spellings) {
  const locks = []
  for (const spelling of spellings.filter(({ key }) => key !== '')) {
    const page = await fetchJson(`holders.json?limit=1&${keyQuery('key', spelling)}`)
    locks.push(...page.holders)
  }
  return locks
}

async function findMoreLocks(result) {
  const query = `${keyQuery('prefix', result.prefix)}&${keyQuery('after', result.next)}`
  const page = await fetchJson(`locks.json?limit=${LOCKS_PER_PAGE}&${query}`)
  return { ...result, locks: [...result.locks, ...page.locks], next: page.next }
}

/** Returns the exact matches and then the others, with each key once. */
function listedLocks({ exact, locks }) {
  const identify = (lock) => keyQuery('key', lock)
  // A key keeps its first position in a map, but has its last value. The list's row is preferred,
  // because it skips a holder that has lost a conflict.
  const byKey = new Map([...exact, ...locks].map((lock) => [identify(lock), lock]))
  return [...byKey.values()]
}

function showSearch(search) {
  const { result, error } = search
  if (result !== null) {
    updateTable(byId('locks'), listedLocks(result).map(lockCells), 'No matching key is held.')
  } else {
    updateTable(byId('locks'), [], error === null ? 'Loading…' : 'No results.')
  }

  byId('more').hidden = !result?.next || error !== null
  byId('more').disabled = search.isRunning
  byId('more').onclick = () => runSearch(search, () => findMoreLocks(result))
  showSearchSummary(search)
}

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

function describeResult(result) {
  const count = plural(listedLocks(result).length, 'lock')
  if (!result.isSample) return count

  const order = result.exact.length > 0 ? 'the exact match, then unsorted' : 'unsorted'
  return result.next === null ? `All ${count}, ${order}` : `A sample of ${count}, ${order}`
}
