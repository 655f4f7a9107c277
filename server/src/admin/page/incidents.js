// The table of incidents below every view.

import { fetchFirstMatch } from 'page/api.js'
import { incidentCells } from 'page/cells.js'
import { byId } from 'page/dom.js'
import { updatePager } from 'page/pager.js'
import { view } from 'page/state.js'
import { updateTable } from 'page/table.js'
import { keyQuery, MAX_NAME_LENGTH } from 'page/text.js'

/** @import { IncidentPage, Key } from 'page/json.js' */
/** @import { TurnPage, View } from 'page/state.js' */

export function incidentHint() {
  if (view.openedKey) return 'of this key, on this node'
  if (view.prefix) return 'of these keys, on this node'
  if (view.user !== null) return 'of all users, on this node'
  return 'on this node'
}

/**
 * @param {View} requestedView
 * @param {TurnPage} turnPage
 */
export async function refreshIncidents(requestedView, turnPage) {
  const { openedKey, search, incidentKind, incidentsBefore } = requestedView
  const filter = `kind=${incidentKind}&before=${incidentsBefore ?? ''}`
  const scope = openedKey ? 'key' : 'prefix'
  const spellings = search?.spellings ?? [openedKey ?? { key: '' }]

  /** @param {Key} spelling */
  const path = (spelling) => `incidents.json?limit=20&${filter}&${keyQuery(scope, spelling)}`
  /** @param {IncidentPage} page */
  const hasMatch = (page) => page.incidents.length > 0
  const { page } = await fetchFirstMatch(spellings, path, hasMatch)
  if (requestedView !== view) return

  const maxNameLength = openedKey ? Infinity : MAX_NAME_LENGTH
  const rows = page.incidents.map((incident) => incidentCells(incident, maxNameLength))
  updateTable('incidents', rows, 'No incidents.')
  byId('old-incidents').hidden = incidentsBefore === null
  updatePager('incident', {
    current: incidentsBefore,
    next: page.next,
    turnTo: (cursor) => turnPage({ incidentsBefore: cursor }),
  })
}
