// Creates and updates elements.
//
// Keys and client names are untrusted: insert them as text nodes, never as HTML.

const byId = (id) => document.getElementById(id)

function element(tag, className, ...children) {
  const created = document.createElement(tag)
  if (className) created.className = className
  created.append(...children)
  return created
}

function link(href, className, ...children) {
  return Object.assign(element('a', className, ...children), { href })
}

/** Leaves an unchanged text alone, so that the user's selection survives. */
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text
}

/** Leaves unchanged content alone, so that the user's selection and the focus survive. */
function setChildren(target, ...children) {
  const updated = target.cloneNode()
  updated.append(...children)
  if (!updated.isEqualNode(target)) target.replaceChildren(...updated.childNodes)
}
