// The current view and the latest status, which several parts of the page read.

/** @import { Key, Status } from 'page/json.js' */
/** @import { Search } from 'page/search.js' */

/**
 * The URL's fragment selects a view: #key=KEY, #key_hex=HEX, #prefix=PREFIX, #user=NAME, or else
 * the overview.
 *
 * @typedef {object} View
 * @property {number} id The state of the view's entry in the browser's history.
 * @property {?Key} openedKey
 * @property {?string} prefix
 * @property {?string} user
 * @property {?Search} search
 * @property {?string} holdersAfter
 * @property {?number} incidentsBefore
 * @property {string} incidentKind
 * @property {number} scrollY
 */

/**
 * Shows another page of a table. `changes` has the view's new cursor or filter.
 *
 * @typedef {(changes: Partial<View>) => void} TurnPage
 */

/**
 * Navigating or turning a page replaces this object, so a refresh discards its response if `view`
 * has changed since the request. Its `search` is updated in place, and only navigating replaces it.
 *
 * @type {View}
 */
export let view

/** @type {?Status} */
export let shownStatus = null

/** @param {View} next */
export function setView(next) {
  view = next
}

/** @param {Status} status */
export function setShownStatus(status) {
  shownStatus = status
}
