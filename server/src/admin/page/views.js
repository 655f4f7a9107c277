// Navigation between the overview, a search and a key.

/**
 * The current view. The URL's fragment selects it: #key=KEY, #key_hex=HEX, #prefix=PREFIX, or else
 * the overview.
 *
 * Navigating or turning a page replaces this object, so a refresh discards its response if `view`
 * has changed since the request. The array `searchResults` is filled in place, and only navigating
 * replaces it.
 */
let view

function navigate() {
  const query = new URLSearchParams(location.hash.slice(1))
  const openedKey = parseKey(query)
  view = {
    openedKey,
    prefix: openedKey ? null : query.get('prefix'),
    searchResults: [],
    holdersAfter: null,
    incidentsBefore: null,
  }

  resetView()
  scrollTo(0, 0)

  const requests = [refreshView()]
  if (view.prefix !== null) requests.push(searchLocks())
  Promise.all(requests).catch(showError)
}

/** Returns the key in a fragment, in the form that the JSON endpoints use, or `null`. */
function parseKey(query) {
  const key = query.get('key')
  if (key) return { key }

  const hex = query.get('key_hex')
  if (/^([0-9a-f]{2})+$/i.test(hex)) return { key: null, key_hex: hex }
  return null
}

/** Shows the sections of the current view, without the data of the previous one. */
function resetView() {
  const { openedKey, prefix } = view
  byId('queue').hidden = openedKey === null
  byId('results').hidden = prefix === null
  byId('overview').hidden = openedKey !== null || prefix !== null

  byId('prefix').value = openedKey?.key ?? prefix ?? ''
  byId('kind').value = ''
  setText(byId('queue-key'), openedKey ? keyText(openedKey) : '')
  setText(byId('incident-hint'), incidentHint())

  for (const id of ['locks', 'holders', 'waiters', 'incidents']) {
    updateTable(byId(id), [], 'Loading…')
  }
  for (const id of ['found', 'holder-count', 'queue-count']) setText(byId(id), '')
  for (const id of ['more', 'holder-page', 'incident-page']) byId(id).hidden = true
}

function refreshView() {
  return Promise.all([refreshKey(view), refreshIncidents(view)])
}

/** Shows another page. `cursors` has the new value of `holdersAfter` or `incidentsBefore`. */
function turnPage(cursors) {
  view = { ...view, ...cursors }
  refreshView().catch(showError)
}

/** Makes `button` move the view's `cursor` to `next` or, from the last page, back to the first. */
function updatePager(button, { cursor, next, nextLabel, firstLabel }) {
  button.hidden = next === null && view[cursor] === null
  setText(button, next === null ? firstLabel : nextLabel)
  button.onclick = () => turnPage({ [cursor]: next })
}
