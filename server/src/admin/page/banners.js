// The banners above every view.

/** How long the banner of a past split brain stays. */
const SPLIT_BRAIN_BANNER_S = 900

/** Returns why no locks are being granted, or `null` if the cluster serves. */
function outage(status) {
  if (status.raft?.has_quorum === false) return 'no quorum'
  if (status.active === null) return 'no active node'
  return null
}

function showBanners(status) {
  const banners = [
    availabilityBanner(status),
    splitBrainBanner(status),
    grantPauseBanner(status),
    peerProblemBanner(status),
    relayBanner(status),
    unreachableBanner(status),
  ].filter((banner) => banner !== null)

  // Screen readers announce every replacement, so replace the banners only if they have changed.
  const container = byId('banners')
  const updated = container.cloneNode()
  updated.append(...banners)
  if (!updated.isEqualNode(container)) container.replaceChildren(...banners)
}

function createBanner(level, title, ...content) {
  return element('div', `banner ${level}`, element('strong', '', title), ' ', ...content)
}

const addressList = (nodes) => nodes.map((node) => escapeText(node.address)).join(', ')

function availabilityBanner(status) {
  const reason = status.not_ready_reason

  if (outage(status) === 'no quorum') {
    return createBanner(
      'critical',
      'No quorum',
      'This node cannot reach a majority of the voters. Unless the others can, no locks are ' +
        'being granted or renewed. If a majority is lost for good, see fairlock recover --help.',
    )
  }

  if (outage(status)) {
    return createBanner(
      'critical',
      'No active node',
      'No locks are being granted or renewed',
      reason === null ? '.' : `: ${escapeText(reason)}.`,
    )
  }

  if (status.role !== 'active') {
    return createBanner(
      'info',
      'This node is not active.',
      'It shows a replica. Rates and current incidents are on the active node, ',
      adminLink(status.active, status),
      '.',
    )
  }

  if (reason !== null) return createBanner('warning', 'Not ready:', `${escapeText(reason)}.`)
  return null
}

function splitBrainBanner(status) {
  const actives = status.nodes.filter((node) => node.up && node.role === 'active')
  if (!status.raft && actives.length > 1) {
    return createBanner(
      'critical',
      'Split brain',
      `Several nodes are active: ${addressList(actives)}. Two clients can hold the same key.`,
    )
  }

  if (status.since_split_brain !== null && status.since_split_brain < SPLIT_BRAIN_BANNER_S) {
    const when = new Date(Date.now() - 1000 * status.since_split_brain)
    return createBanner(
      'critical',
      'Split brain',
      `Two nodes were active until about ${shortTime.format(when)}. Two clients may have held ` +
        'the same key. The incidents list the conflicting holders that remained.',
    )
  }

  return null
}

/** When the current pause of grants ends, if there is one. */
let grantPauseEnd = null

function grantPauseBanner(status) {
  if (status.grants_paused_for === 0) {
    grantPauseEnd = null
    return null
  }

  // Compute the end once, so that the delay of each poll does not change the banner.
  grantPauseEnd ??= new Date(Date.now() + 1000 * status.grants_paused_for)
  return createBanner(
    'warning',
    `Grants are paused until ${grantPauseEnd.toLocaleTimeString()}.`,
    'A restart may have lost grants, which expire by then. Renewals and releases still work.',
  )
}

function peerProblemBanner(status) {
  if (status.peer_problem === null) return null
  return createBanner('warning', 'Problem between nodes:', `${escapeText(status.peer_problem)}.`)
}

function relayBanner(status) {
  if (status.relays === 0) return null
  return createBanner(
    'warning',
    `Relaying ${plural(status.relays, 'connection')}.`,
    'Some clients reach the active node only through this node. ' +
      "Open the active node's port to them, or correct its advertise setting.",
  )
}

function unreachableBanner(status) {
  const down = status.nodes.filter((node) => !node.up)
  if (down.length === 0) return null
  const title = `Cannot reach ${addressList(down)}.`

  if (status.raft) {
    const voters = plural(status.raft.voters, 'voter')
    const text = `The cluster serves only while a majority of its ${voters} is up.`
    return createBanner('warning', title, text)
  }

  if (status.role === 'active') {
    const text =
      'A node that is cut off but still running becomes active too, which is a split brain.'
    return createBanner('warning', title, text)
  }

  return null
}
