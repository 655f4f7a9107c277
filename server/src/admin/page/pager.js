// The buttons below a table that has several pages.

import { byId } from 'page/dom.js'

/**
 * Makes the button `NAME-page` lead to the next page, and `NAME-first` back to the first. A cursor
 * of `null` stands for the first page.
 *
 * @template Cursor
 * @param {string} name
 * @param {object} pages
 * @param {?Cursor} pages.current
 * @param {?Cursor} pages.next
 * @param {(cursor: ?Cursor) => void} pages.turnTo
 */
export function updatePager(name, { current, next, turnTo }) {
  const nextButton = byId(`${name}-page`)
  nextButton.hidden = next === null
  nextButton.onclick = () => turnTo(next)

  const firstButton = byId(`${name}-first`)
  firstButton.hidden = current === null
  firstButton.onclick = () => turnTo(null)
}
