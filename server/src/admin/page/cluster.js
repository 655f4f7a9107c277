// The overview's table of nodes, and links to their pages.

function showCluster(status) {
  const mode = status.raft ? `Raft mode, ${plural(status.raft.voters, 'voter')}` : 'Priority mode'
  setText(byId('cluster-hint'), `${mode}: ${clusterSummary(status)}`)

  const nodes = status.nodes.length > 0 ? status.nodes : [singleNode(status)]
  const rows = nodes.map((node) => nodeCells(node, status))
  updateTable(byId('nodes'), rows, '')
}

function clusterSummary(status) {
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

/** Describes a server without peers, whose status lists no nodes. */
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

function replicationState(node, status) {
  if (!node.up) return '–'
  if (node.role === 'active') return 'source'
  if (outage(status)) return '–'
  return node.synced ? 'synced' : 'syncing'
}

/**
 * Returns a link to the admin page of another node, or its address if that makes no URL.
 *
 * Nodes do not know each other's admin addresses. Assume that on every node the admin port is at
 * the same distance from the client port, as is usual on separate hosts and on a shared one.
 */
function adminLink(address, status) {
  try {
    const url = new URL(`${location.protocol}//${address}${location.pathname}${location.hash}`)
    const offset = portOf(address) - portOf(status.node)
    url.port = location.port === '' ? '' : Number(location.port) + offset
    return link(url.href, '', escapeText(address))
  } catch {
    return escapeText(address)
  }
}

function portOf(address) {
  return Number(address.slice(address.lastIndexOf(':') + 1))
}
