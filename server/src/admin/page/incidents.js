// The table of incidents below every view.

function incidentHint() {
  if (view.openedKey) return 'of this key, on this node'
  if (view.prefix) return 'of these keys, on this node'
  return 'on this node'
}

async function refreshIncidents(requestedView) {
  const { openedKey, prefix, incidentsBefore } = requestedView
  const scope = openedKey
    ? keyQuery('key', openedKey)
    : `prefix=${encodeURIComponent(prefix ?? '')}`
  const page = await fetchJson(
    `incidents.json?limit=20&kind=${byId('kind').value}&before=${incidentsBefore ?? ''}&${scope}`,
  )
  if (requestedView !== view) return

  updateTable(byId('incidents'), page.incidents.map(incidentCells), 'No incidents.')
  updatePager(byId('incident-page'), {
    cursor: 'incidentsBefore',
    next: page.next,
    nextLabel: 'Older',
    firstLabel: 'Latest',
  })
}
