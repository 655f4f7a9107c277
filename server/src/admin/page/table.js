// Renders tables from descriptions of their cells.

import { element, link, typedById } from 'page/dom.js'
import { elide, markEscapes } from 'page/text.js'

/** @import { DisplayText } from 'page/text.js' */

/** The text of a table whose rows have yet to arrive. */
export const LOADING = 'Loading…'

/**
 * @typedef {object} Cell
 * @property {string} text
 * @property {boolean} [isEncoded] Marks the percent-encoded parts of the text.
 * @property {string} [small] A second line in small print.
 * @property {string} [className]
 * @property {string} [tooltip]
 * @property {string} [href] Makes the text a link.
 * @property {string} [pill] The classes of a pill around the text.
 * @property {number} [barPercent] The width of a bar in the cell.
 */

/**
 * Shows `rows` in the table body `id`. Works in place to preserve the selection and focus.
 *
 * @param {string} id
 * @param {Cell[][]} rows
 * @param {string} emptyText
 */
export function updateTable(id, rows, emptyText) {
  const body = typedById(id, HTMLTableSectionElement)
  if (rows.length === 0) {
    if (body.dataset.empty !== emptyText) {
      body.replaceChildren(element('tr', '', element('td', 'empty', emptyText)))
    }
    body.dataset.empty = emptyText
    return
  }

  if (body.dataset.empty !== undefined) {
    body.replaceChildren()
    delete body.dataset.empty
  }
  while (body.rows.length > rows.length) body.deleteRow(-1)

  const table = /** @type {HTMLTableElement} */ (body.parentElement)
  const headers = [...table.querySelectorAll('th')].map((head) => head.textContent)
  for (const [index, cells] of rows.entries()) {
    const row = body.rows[index] ?? body.appendChild(element('tr'))
    for (const [column, cell] of cells.entries()) {
      const target = row.cells[column] ?? row.appendChild(element('td'))
      updateCell(target, cell, headers[column])
    }
  }
}

/**
 * Shows `text` in the tables that are still loading.
 *
 * @param {string} text
 */
export function replacePlaceholders(text) {
  for (const body of document.querySelectorAll('tbody')) {
    if (body.dataset.empty === LOADING) updateTable(body.id, [], text)
  }
}

/**
 * @param {HTMLTableCellElement} target
 * @param {Cell} cell
 * @param {string} header
 */
function updateCell(target, cell, header) {
  const { className = '', tooltip = '', barPercent } = cell
  if (header) target.dataset.name = header
  if (target.className !== className) target.className = className
  if (barPercent !== undefined) target.style.setProperty('--bar-width', `${barPercent}%`)
  if (target.title !== tooltip) target.title = tooltip

  // Replacing the content would clear the user's selection, so do it only if the content changed.
  const signature = JSON.stringify([cell.text, cell.isEncoded, cell.small, cell.pill, cell.href])
  if (target.dataset.signature === signature) return
  target.dataset.signature = signature
  target.replaceChildren(cellContent(cell))
}

/** @param {Cell} cell */
export function cellContent(cell) {
  // On a narrow screen, the style hides a cell only if it has no content at all.
  if (cell.text === '' && cell.small === undefined) return ''

  /** @type {HTMLElement} */
  let content = element('span', cell.pill, ...markEscapes(cell))
  if (cell.href) content = link(cell.href, 'key', ...content.childNodes)

  if (cell.small === undefined) return content
  return element('div', '', content, element('div', 'small', cell.small))
}

/**
 * Returns a cell whose tooltip has the whole text if that is elided.
 *
 * @param {DisplayText} text
 * @param {number} maxLength
 * @param {Partial<Cell>} properties
 * @returns {Cell}
 */
export function elidedCell({ text, isEncoded }, maxLength, properties) {
  const shown = elide(text, maxLength)
  return { ...properties, text: shown, isEncoded, tooltip: shown === text ? '' : text }
}

/**
 * @param {string} text
 * @returns {Cell}
 */
export function numberCell(text) {
  return { className: 'number', text }
}
