// Describes the cells that show locks, clients and incidents.

import { formatCount, formatDuration, plural } from 'page/format.js'
import { elidedCell, numberCell } from 'page/table.js'
import {
  clientName,
  clientOrigin,
  clientText,
  displayKey,
  displayText,
  keyQuery,
  MAX_KEY_LENGTH,
  MAX_NAME_LENGTH,
} from 'page/text.js'

/** @import { Client, Incident, Key, Lock, Mode, Waiter } from 'page/json.js' */
/** @import { Cell } from 'page/table.js' */

/** @param {Key} row */
export function keyCell(row) {
  const href = `#${keyQuery('key', row)}`
  return elidedCell(displayKey(row), MAX_KEY_LENGTH, { className: 'key', href })
}

/**
 * Lists elide long names. A key's own view passes `Infinity`, so that they can be copied.
 *
 * @param {Client} client
 * @param {number} [maxLength]
 */
function clientCell(client, maxLength = MAX_NAME_LENGTH) {
  const properties = { className: 'client', small: clientOrigin(client) }
  return elidedCell(clientName(client), maxLength, properties)
}

/**
 * @param {Mode} row
 * @param {string[]} [notes]
 * @returns {Cell}
 */
function modeCell(row, notes = []) {
  const permits = row.limit === null ? [] : [`weight ${row.weight}, limit ${row.limit}`]
  const small = [...permits, ...notes].join(', ')
  return { className: 'word', text: row.mode, small: small || undefined }
}

/** @type {Record<string, string | undefined>} */
const STATE_NOTES = {
  disconnected: 'lease still runs',
  released: 'kept by min_hold',
  expired: 'kept by min_hold',
  outranked: 'evicted or lost a conflict',
}

/** @param {Lock} lock */
const stateName = (lock) => (lock.evicted ? 'evicted' : lock.state)

/**
 * @param {Lock} lock
 * @returns {Cell}
 */
function stateCell(lock) {
  const awaitsHolder = lock.evicted && lock.state === 'outranked'
  const small = awaitsHolder ? 'its holder may still be working' : STATE_NOTES[lock.state]
  return { className: 'word', text: stateName(lock), small }
}

/**
 * Shows the rest of the lease or, if the token is stale, how long the grant can still hold its key.
 *
 * @param {Lock} lock
 * @returns {Cell}
 */
function timeLeftCell({ remaining, free_in }) {
  if (free_in === null) return numberCell(formatDuration(remaining))
  return { ...numberCell(formatDuration(free_in)), small: 'until free, at most' }
}

/**
 * @param {Lock} lock
 * @returns {Cell[]}
 */
export function lockCells(lock) {
  const notes = []
  if (lock.holder_count > 1) notes.push(plural(lock.holder_count, 'holder'))
  if (lock.state !== 'held') notes.push(stateName(lock))

  return [
    keyCell(lock),
    clientCell(lock),
    modeCell(lock, notes),
    numberCell(formatDuration(lock.age)),
    timeLeftCell(lock),
    numberCell(formatCount(lock.waiters)),
  ]
}

/**
 * @param {Lock} holder
 * @returns {Cell[]}
 */
export function holderCells(holder) {
  return [
    clientCell(holder, Infinity),
    stateCell(holder),
    modeCell(holder),
    { className: 'key token', text: holder.token },
    { ...displayText(holder.value ?? '–'), className: 'key lock-value' },
    numberCell(formatDuration(holder.age)),
    timeLeftCell(holder),
  ]
}

/**
 * @param {Waiter} waiter
 * @returns {Cell[]}
 */
export function waiterCells(waiter) {
  return [
    clientCell(waiter, Infinity),
    modeCell(waiter),
    numberCell(String(waiter.position)),
    numberCell(formatDuration(waiter.waited)),
  ]
}

/**
 * @param {Incident} incident
 * @param {number} maxNameLength
 * @returns {Cell[]}
 */
export function incidentCells(incident, maxNameLength) {
  const age = formatDuration(Math.max(incident.age, 1))
  const time = new Date(1000 * incident.time).toLocaleString()
  const token = incident.token === null ? undefined : `token ${incident.token}`

  const details = []
  if (incident.reason) details.push(incident.reason)
  if (incident.by) details.push(`by ${clientText(incident.by)}`)

  return [
    { className: 'word', text: `${age} ago`, small: time },
    { text: incident.message, small: details.join(' ') || undefined },
    incident.key === undefined ? { text: '' } : { ...keyCell(incident), small: token },
    incident.client === null ? { text: '' } : clientCell(incident.client, maxNameLength),
  ]
}
