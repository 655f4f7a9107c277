// Creates and updates elements.
//
// Keys and client names are untrusted: insert them as text nodes, never as HTML.

/**
 * Returns an element of `index.html`.
 *
 * @param {string} id
 */
export const byId = (id) => typedById(id, HTMLElement)

/**
 * Returns an element of `index.html`, which must have the given type.
 *
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function typedById(id, type) {
  const found = document.getElementById(id)
  if (found instanceof type) return found
  throw new Error(`the page has no ${type.name} with the ID ${id}`)
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} [className]
 * @param {...(Node | string)} children
 */
export function element(tag, className, ...children) {
  const created = document.createElement(tag)
  if (className) created.className = className
  created.append(...children)
  return created
}

/**
 * @param {string} href
 * @param {string} className
 * @param {...(Node | string)} children
 */
export function link(href, className, ...children) {
  return Object.assign(element('a', className, ...children), { href })
}

/**
 * Leaves an unchanged text alone, so that the user's selection survives.
 *
 * @param {HTMLElement} target
 * @param {string} text
 */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text
}

/**
 * Leaves unchanged content alone, so that the user's selection and the focus survive.
 *
 * @param {HTMLElement} target
 * @param {...(Node | string)} children
 */
export function setChildren(target, ...children) {
  const updated = /** @type {HTMLElement} */ (target.cloneNode())
  updated.append(...children)
  if (!updated.isEqualNode(target)) target.replaceChildren(...updated.childNodes)
}
