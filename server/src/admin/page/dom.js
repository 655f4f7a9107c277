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

function link(href, className, text) {
  return Object.assign(element('a', className, text), { href })
}

/** Leaves an unchanged text alone, so that the user's selection survives. */
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text
}
