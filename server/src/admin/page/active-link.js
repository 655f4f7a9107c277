// The link from a standby's page to that of the active node.

import { link } from 'page/dom.js'
import { escapeText } from 'page/text.js'

/** @import { Status } from 'page/json.js' */

/**
 * Returns a link to the admin page of the active node, or its address if that makes no URL.
 *
 * Nodes do not know each other's admin addresses. Assume that on every node the admin port is at
 * the same distance from the client port, as is usual on separate hosts and on a shared one.
 *
 * @param {Status} status
 */
export function activeNodeLink(status) {
  const address = status.active
  if (address === null) return 'which is not known yet'

  try {
    const url = new URL(`${location.protocol}//${address}${location.pathname}${location.hash}`)
    const offset = portOf(address) - portOf(status.node)
    url.port = location.port === '' ? '' : String(Number(location.port) + offset)
    return link(url.href, '', escapeText(address))
  } catch {
    return escapeText(address)
  }
}

/** @param {string} address */
function portOf(address) {
  return Number(address.slice(address.lastIndexOf(':') + 1))
}
