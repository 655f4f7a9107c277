// The overview's table of nodes.

import { outage } from 'page/banners.js'
import { byId, setChildren } from 'page/dom.js'
import { plural } from 'page/format.js'
import { numberCell, updateTable } from 'page/table.js'
import { escapeText, markCode } from 'page/text.js'

/** @import { ClusterNode, Status } from 'page/json.js' */
/** @import { Cell } from 'page/table.js' */

/** @param {Status} status */
export function showCluster(status) {
  const mode = status.raft ? `Raft mode, ${plural(status.raft.voters, 'voter')}` : 'Priority mode'
  setChildren(byId('cluster-hint'), `${mode}: `, ...markCode(clusterSummary(status)))

  const nodes = status.nodes.length > 0 ? status.nodes : [singleNode(status)]
  const rows = nodes.map((node) => nodeCells(node, status))
  updateTable('nodes', rows, '')
}

/** @param {Status} status */
function clusterSummary(status) {
  if (outage(status) === 'electing') return 'Electing a leader.'
  if (status.not_ready_reason !== null) return status.not_ready_reason
  if (status.nodes.length === 0) return 'Single node.'

  if (status.role === 'active') {
    const others = status.nodes.filter((node) => !node.local)
    const synced = others.filter((node) => node.up && node.synced && node.role === 'standby')
    return `${synced.length} of ${others.length} standbys synced.`
  }

  if (status.active === null) return 'No active node known.'
  return `${escapeText(status.active)} is active.`
}

/**
 * Describes a server without peers, whose status lists no nodes.
 *
 * @param {Status} status
 * @returns {ClusterNode}
 */
function singleNode(status) {
  return {
    address: status.node,
    local: true,
    up: true,
    version: status.version,
    role: status.role,
    synced: true,
    lag: null,
    term: status.term,
  }
}

/**
 * @param {ClusterNode} node
 * @param {Status} status
 * @returns {Cell[]}
 */
function nodeCells(node, status) {
  const role = node.up ? node.role : 'down'
  return [
    { text: escapeText(node.address), small: node.local ? 'this node' : '' },
    { text: role, pill: `pill ${role}` },
    { text: node.up && node.version ? node.version : '–' },
    { text: replicationState(node, status) },
    numberCell(node.up && node.lag !== null ? plural(node.lag, 'entry', 'entries') : '–'),
    numberCell(node.up ? String(node.term) : '–'),
  ]
}

/**
 * @param {ClusterNode} node
 * @param {Status} status
 */
function replicationState(node, status) {
  if (!node.up) return '–'
  if (node.role === 'active') return 'source'
  if (outage(status)) return '–'
  return node.synced ? 'synced' : 'syncing'
}
