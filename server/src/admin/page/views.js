// Navigation between the overview, a search and a key.

import { byId, setText, typedById } from 'page/dom.js'
import { incidentHint, refreshIncidents } from 'page/incidents.js'
import { showError } from 'page/indicator.js'
import { refreshKey } from 'page/key.js'
import { createSearch, refreshSearch, showSearch } from 'page/search.js'
import { setView, view } from 'page/state.js'
import { LOADING, updateTable } from 'page/table.js'
import { displayKey, displayText, escapeText, markEscapes } from 'page/text.js'

/** @import { Key } from 'page/json.js' */
/** @import { TurnPage, View } from 'page/state.js' */

/** The number of views that the browser's Back and Forward buttons restore. */
const MAX_SAVED_VIEWS = 20

const searchField = typedById('prefix', HTMLInputElement)
const kindFilter = typedById('kind', HTMLSelectElement)

/**
 * The views that the user has left, by the state of their entry in the browser's history.
 *
 * @type {Map<number, View>}
 */
const savedViews = new Map()

export function navigate() {
  if (view) saveView()
  showView(savedViews.get(history.state) ?? createView())
}

function saveView() {
  savedViews.delete(view.id)
  savedViews.set(view.id, view)

  const [oldest] = savedViews.keys()
  if (savedViews.size > MAX_SAVED_VIEWS) savedViews.delete(oldest)
}

/**
 * Creates the view that the fragment selects, and ties it to the current entry of the history.
 *
 * @returns {View}
 */
function createView() {
  const id = Math.random()
  history.replaceState(id, '')

  const query = new URLSearchParams(location.hash.slice(1))
  const openedKey = parseKey(query)
  const prefix = openedKey ? null : query.get('prefix')
  const user = openedKey ? null : query.get('user') || null
  const isSearch = prefix !== null || user !== null
  return {
    id,
    openedKey,
    prefix,
    user,
    search: isSearch ? createSearch(prefix ?? '', user) : null,
    holdersAfter: null,
    incidentsBefore: null,
    incidentKind: '',
    scrollY: 0,
  }
}

/**
 * Returns the key in a fragment, in the form that the JSON endpoints use, or `null`.
 *
 * @param {URLSearchParams} query
 * @returns {?Key}
 */
function parseKey(query) {
  const key = query.get('key')
  if (key) return { key }

  const hex = query.get('key_hex') ?? ''
  if (/^([0-9a-f]{2})+$/i.test(hex)) return { key: null, key_hex: hex }
  return null
}

/** @param {View} next */
async function showView(next) {
  const { scrollY } = next
  setView(next)
  resetView()
  scrollTo(0, scrollY)

  try {
    await refreshView()
  } catch (error) {
    showError(/** @type {Error} */ (error))
  }

  // The page may have been too short for the position until its tables were filled.
  if (view === next && scrollY > 0) scrollTo(0, scrollY)
}

export function saveScrollPosition() {
  // A link to the overview scrolls to the top before the view changes.
  if (history.state === view.id) view.scrollY = scrollY
}

/** Shows the sections of the current view, without the data of the previous one. */
function resetView() {
  const { openedKey, prefix, user, search } = view
  byId('queue').hidden = openedKey === null
  byId('results').hidden = search === null
  byId('overview').hidden = openedKey !== null || search !== null

  const key = openedKey ? displayKey(openedKey) : displayText('')
  searchField.value = prefix ?? key.text
  byId('queue-key').replaceChildren(...markEscapes(key))
  setText(byId('results-title'), user === null ? 'Held keys' : `Keys held by ${escapeText(user)}`)
  kindFilter.value = view.incidentKind
  setText(byId('incident-hint'), incidentHint())

  for (const id of ['holders', 'waiters', 'incidents']) updateTable(id, [], LOADING)
  for (const id of ['holder-count', 'queue-count']) setText(byId(id), '')
  for (const id of ['holder-page', 'holder-first', 'evict', 'incident-page', 'old-incidents']) {
    byId(id).hidden = true
  }
  if (search !== null) showSearch(search)
}

export function refreshView() {
  return Promise.all([
    refreshKey(view, turnPage),
    refreshSearch(view),
    refreshIncidents(view, turnPage),
  ])
}

/** @type {TurnPage} */
function turnPage(changes) {
  setView({ ...view, ...changes })
  refreshView().catch(showError)
}

export function filterIncidents() {
  turnPage({ incidentKind: kindFilter.value, incidentsBefore: null })
}

/** @param {SubmitEvent} event */
export function submitSearch(event) {
  event.preventDefault()

  // An unchanged fragment would cause no `hashchange` event, so repeat that search directly.
  const text = searchField.value
  if (text === view.prefix && view.user === null) reloadView()
  else location.hash = `#prefix=${encodeURIComponent(text)}`
}

export function reloadView() {
  showView(createView())
}
