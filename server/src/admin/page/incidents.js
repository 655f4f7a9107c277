// The table of incidents below every view.

function incidentHint() {
  if (view.openedKey) return 'of this key, on this node'
  if (view.prefix) return 'of these keys, on this node'
  return 'on this node'
}

async function refreshIncidents(requestedView) {
  const { openedKey, search, incidentKind, incidentsBefore } = requestedView
  const filter = `kind=${incidentKind}&before=${incidentsBefore ?? ''}`
  const scope = openedKey ? 'key' : 'prefix'
  const spellings = search?.spellings ?? [openedKey ?? { key: '' }]

  const path = (spelling) => `incidents.json?limit=20&${filter}&${keyQuery(scope, spelling)}`
  const { page } = await fetchFirstMatch(spellings, path, 'incidents')
  if (requestedView !== view) return

  const maxNameLength = openedKey ? Infinity : MAX_NAME_LENGTH
  const rows = page.incidents.map((incident) => incidentCells(incident, maxNameLength))
  updateTable(byId('incidents'), rows, 'No incidents.')
  updatePager(byId('incident-page'), {
    cursor: 'incidentsBefore',
    next: page.next,
    nextLabel: 'Older',
    firstLabel: 'Latest',
  })
}
