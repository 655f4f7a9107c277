// Navigation between the overview, a search and a key.

/** The number of views that the browser's Back and Forward buttons restore. */
const MAX_SAVED_VIEWS = 20

/**
 * The current view. The URL's fragment selects it: #key=KEY, #key_hex=HEX, #prefix=PREFIX, or else
 * the overview.
 *
 * Navigating or turning a page replaces this object, so a refresh discards its response if `view`
 * has changed since the request. Its `search` is updated in place, and only navigating replaces it.
 */
let view

/** The views that the user has left, by the state of their entry in the browser's history. */
const savedViews = new Map()

function navigate() {
  if (view) saveView()
  showView(savedViews.get(history.state) ?? createView())
}

function saveView() {
  savedViews.delete(view.id)
  savedViews.set(view.id, view)
  if (savedViews.size > MAX_SAVED_VIEWS) savedViews.delete(savedViews.keys().next().value)
}

/** Creates the view that the fragment selects, and ties it to the current entry of the history. */
function createView() {
  const id = Math.random()
  history.replaceState(id, '')

  const query = new URLSearchParams(location.hash.slice(1))
  const openedKey = parseKey(query)
  const prefix = openedKey ? null : query.get('prefix')
  return {
    id,
    openedKey,
    prefix,
    search: prefix === null ? null : createSearch(prefix),
    holdersAfter: null,
    incidentsBefore: null,
    incidentKind: '',
    scrollY: 0,
  }
}

/** Returns the key in a fragment, in the form that the JSON endpoints use, or `null`. */
function parseKey(query) {
  const key = query.get('key')
  if (key) return { key }

  const hex = query.get('key_hex')
  if (/^([0-9a-f]{2})+$/i.test(hex)) return { key: null, key_hex: hex }
  return null
}

async function showView(next) {
  const { scrollY } = next
  view = next
  resetView()
  scrollTo(0, scrollY)

  try {
    await refreshView()
  } catch (error) {
    showError(error)
  }

  // The page may have been too short for the position until its tables were filled.
  if (view === next && scrollY > 0) scrollTo(0, scrollY)
}

function saveScrollPosition() {
  // A link to the overview scrolls to the top before the view changes.
  if (history.state === view.id) view.scrollY = scrollY
}

/** Shows the sections of the current view, without the data of the previous one. */
function resetView() {
  const { openedKey, prefix, search } = view
  byId('queue').hidden = openedKey === null
  byId('results').hidden = search === null
  byId('overview').hidden = openedKey !== null || search !== null

  const key = openedKey ? displayKey(openedKey) : displayText('')
  byId('prefix').value = prefix ?? key.text
  byId('queue-key').replaceChildren(...markEscapes(key))
  byId('kind').value = view.incidentKind
  setText(byId('incident-hint'), incidentHint())

  for (const id of ['holders', 'waiters', 'incidents']) updateTable(byId(id), [], 'Loading…')
  for (const id of ['holder-count', 'queue-count']) setText(byId(id), '')
  for (const id of ['holder-page', 'incident-page']) byId(id).hidden = true
  if (search !== null) showSearch(search)
}

function refreshView() {
  return Promise.all([refreshKey(view), refreshSearch(view), refreshIncidents(view)])
}

/** Shows another page of a table. `changes` has the view's new cursor or filter. */
function turnPage(changes) {
  view = { ...view, ...changes }
  refreshView().catch(showError)
}

/** Makes `button` move the view's `cursor` to `next` or, from the last page, back to the first. */
function updatePager(button, { cursor, next, nextLabel, firstLabel }) {
  button.hidden = next === null && view[cursor] === null
  setText(button, next === null ? firstLabel : nextLabel)
  button.onclick = () => turnPage({ [cursor]: next })
}

function submitSearch(event) {
  event.preventDefault()

  // An unchanged fragment would cause no `hashchange` event, so repeat that search directly.
  const text = byId('prefix').value
  if (text === view.prefix) reloadView()
  else location.hash = `#prefix=${encodeURIComponent(text)}`
}

function reloadView() {
  showView(createView())
}
