// The link from a standby's page to that of the active node.

import { link } from 'page/dom.js'
import { escapeText } from 'page/text.js'

/** @import { Status } from 'page/json.js' */

/**
 * Returns a link to the admin page of the active node, or its address if that makes no URL.
 *
 * @param {Status} status
 */
export function activeNodeLink(status) {
  const address = status.active
  if (address === null) return 'which is not known yet'

  try {
    const url = new URL(`${location.protocol}//${address}${location.pathname}${location.hash}`)
    url.port = activeAdminPort(status, address)
    return link(url.href, '', escapeText(address))
  } catch {
    return escapeText(address)
  }
}

/**
 * Returns the port at which the browser is likely to reach the page of the active node.
 *
 * The port that the node reports is of no use behind a proxy or a port mapping. In that case,
 * assume that the admin port of every node is at the same distance from its client port.
 *
 * @param {Status} status
 * @param {string} address The address of the active node.
 */
function activeAdminPort({ node, admin_port, active_admin_port }, address) {
  if (location.port === '') return ''

  // Two nodes on one host can report the same port only from within containers.
  const collides = hostOf(address) === hostOf(node) && active_admin_port === admin_port
  const isMapped = Number(location.port) !== admin_port || collides
  if (active_admin_port !== null && !isMapped) return String(active_admin_port)

  return String(Number(location.port) + portOf(address) - portOf(node))
}

/** @param {string} address */
function hostOf(address) {
  return address.slice(0, address.lastIndexOf(':'))
}

/** @param {string} address */
function portOf(address) {
  return Number(address.slice(address.lastIndexOf(':') + 1))
}
