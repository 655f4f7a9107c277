// The button below a table that has several pages.

import { byId, setText } from 'page/dom.js'

/**
 * Makes a button lead to the next page or, from the last page, back to the first. A cursor of
 * `null` stands for the first page.
 *
 * @template Cursor
 * @param {string} id
 * @param {object} pages
 * @param {?Cursor} pages.current
 * @param {?Cursor} pages.next
 * @param {string} pages.nextLabel
 * @param {string} pages.firstLabel
 * @param {(cursor: ?Cursor) => void} pages.turnTo
 */
export function updatePager(id, { current, next, nextLabel, firstLabel, turnTo }) {
  const button = byId(id)
  button.hidden = next === null && current === null
  setText(button, next === null ? firstLabel : nextLabel)
  button.onclick = () => turnTo(next)
}
