// The search for held keys.

function submitSearch(event) {
  event.preventDefault()

  // An unchanged fragment would cause no `hashchange` event, so repeat that search directly.
  const hash = `#prefix=${encodeURIComponent(byId('prefix').value)}`
  if (location.hash === hash) navigate()
  else location.hash = hash
}

const keyCollator = new Intl.Collator('en', { numeric: true })

/**
 * Adds the page that follows the key `after`, or the first page, to the search results. A search
 * can scan the whole table, so it is not repeated automatically.
 */
async function searchLocks(after) {
  // Discard the response if the user navigates meanwhile, but not if they turn a page of incidents.
  // So compare `searchResults` instead of `view`.
  const { prefix, searchResults } = view
  byId('more').hidden = true

  const cursor = after ? `&${keyQuery('after', after)}` : ''
  let page
  try {
    page = await fetchJson(`locks.json?limit=200&prefix=${encodeURIComponent(prefix)}${cursor}`)
  } catch (error) {
    if (searchResults !== view.searchResults) return
    updateTable(byId('locks'), searchResults.map(lockCells), 'No results.')
    setText(byId('found'), `The search failed (${error.message}). Search again to retry.`)
    return
  }
  if (searchResults !== view.searchResults) return

  searchResults.push(...page.locks)
  searchResults.sort((a, b) => keyCollator.compare(keyText(a), keyText(b)))
  showSearchResults(page.next)
}

function showSearchResults(next) {
  const { prefix, searchResults } = view
  updateTable(byId('locks'), searchResults.map(lockCells), 'No matching key is held.')

  byId('more').hidden = next === null
  byId('more').onclick = () => {
    searchLocks(next).catch(showError)
  }

  const found = plural(searchResults.length, 'lock')
  const more = next === null ? '' : ' and more'
  byId('found').replaceChildren(`${found}${more}, as of ${new Date().toLocaleTimeString()}`)
  if (prefix) {
    const { href, text } = keyCell({ key: prefix })
    byId('found').append('. Open ', link(href, 'key', text))
  }
}
