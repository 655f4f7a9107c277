// The banners above every view.

import { activeNodeLink } from 'page/active-link.js'
import { byId, element, setChildren } from 'page/dom.js'
import { plural, shortTime } from 'page/format.js'
import { escapeText, markCode } from 'page/text.js'

/** @import { ClusterNode, Problem, Status } from 'page/json.js' */

/** How long the banner of a past split brain stays. */
const SPLIT_BRAIN_BANNER_S = 900

/**
 * The titles of the status's `problems`, by kind.
 *
 * @type {Record<string, string | undefined>}
 */
const PROBLEM_TITLES = {
  no_quorum: 'No quorum',
  election: 'Election in progress',
  no_active_node: 'No active node',
  not_ready: 'Not ready',
  membership: 'Membership',
  peers: 'Problem between nodes',
  journal: 'Journal failure',
  max_memory: 'Memory limit',
  user_max_memory: "A user's memory limit",
  max_connections: 'Connection limit',
  max_handshakes: 'Handshake limit',
  deferred_bytes: 'Too many deferred requests',
  auth_queue: 'Too many logins',
  accept: 'Failed connections',
  certificate: 'Expired certificate',
  certificate_expiring: 'Expiring certificate',
  reload: 'Reload failed',
  credentials: 'Different credentials',
  other_node: 'Problem on another node',
}

/**
 * Returns why no locks are being granted, or `null` if the cluster serves.
 *
 * @param {Status} status
 */
export function outage(status) {
  /** @param {string} kind */
  const has = (kind) => status.problems.some((problem) => problem.kind === kind)
  if (has('no_quorum')) return 'no quorum'
  if (has('election')) return 'electing'
  if (has('no_active_node')) return 'no active node'
  return null
}

/** @param {Status} status */
export function showBanners(status) {
  if (status.grants_paused_for === 0) grantPauseEnd = null

  const banners = [
    splitBrainBanner(status),
    ...status.problems.map((problem) => problemBanner(problem, status)),
    relayBanner(status),
    unreachableBanner(status),
    standbyBanner(status),
  ].filter((banner) => banner !== null)

  // Screen readers announce every replacement, so unchanged banners must stay in place.
  setChildren(byId('banners'), ...banners)
}

/** Returns `critical` or `warning` if such a banner is shown, and otherwise `null`. */
export function bannerLevel() {
  /** @param {string} level */
  const isShown = (level) => byId('banners').querySelector(`.${level}`) !== null
  return ['critical', 'warning'].find(isShown) ?? null
}

/**
 * @param {'critical' | 'warning' | 'info'} level
 * @param {string} title
 * @param {...(Node | string)} content
 */
function createBanner(level, title, ...content) {
  return element('div', `banner ${level}`, element('strong', '', title), ' ', ...content)
}

/** @param {ClusterNode[]} nodes */
const addressList = (nodes) => nodes.map((node) => escapeText(node.address)).join(', ')

/**
 * The server decides what is a problem, so even an unknown kind gets a banner.
 *
 * @param {Problem} problem
 * @param {Status} status
 */
function problemBanner({ kind, refuses_clients, message }, status) {
  if (kind === 'grants_paused') return grantPauseBanner(status)

  const title = PROBLEM_TITLES[kind] ?? 'Problem'
  const text = escapeText(message)
  if (!refuses_clients) return createBanner('warning', `${title}:`, ...markCode(`${text}.`))

  // The title of a critical banner has a line of its own.
  const sentence = `${text[0].toUpperCase()}${text.slice(1)}.`
  return createBanner('critical', title, ...markCode(sentence))
}

/** @param {Status} status */
function standbyBanner(status) {
  if (status.role === 'active' || outage(status)) return null
  return createBanner(
    'info',
    'This node is not active.',
    'It shows a replica. Rates, contention and current incidents are on the active node, ',
    activeNodeLink(status),
    '.',
  )
}

/** @param {Status} status */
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

/**
 * When the current pause of grants ends, if there is one.
 *
 * @type {?Date}
 */
let grantPauseEnd = null

/** @param {Status} status */
function grantPauseBanner(status) {
  // Compute the end once, so that the delay of each poll does not change the banner.
  grantPauseEnd ??= new Date(Date.now() + 1000 * status.grants_paused_for)
  return createBanner(
    'warning',
    `Grants are paused until ${grantPauseEnd.toLocaleTimeString()}.`,
    'A restart may have lost grants, which expire by then. Renewals and releases still work.',
  )
}

/** @param {Status} status */
function relayBanner(status) {
  if (status.relays === 0) return null
  return createBanner(
    'warning',
    `Relaying ${plural(status.relays, 'connection')}.`,
    'Some clients reach the active node only through this node. ' +
      "Open the active node's port to them, or correct its advertise setting.",
  )
}

/** @param {Status} status */
function unreachableBanner(status) {
  const down = status.nodes.filter((node) => !node.up)
  if (down.length === 0) return null
  const title = `Cannot reach ${addressList(down)}.`

  if (status.raft !== null && status.raft.voters > 0) {
    const voters = plural(status.raft.voters, 'voter')
    const text = `The cluster serves only while a majority of its ${voters} is up.`
    return createBanner('warning', title, text)
  }

  const text =
    status.role === 'active'
      ? 'A node that is cut off but still running becomes active too, which is a split brain.'
      : 'Fewer nodes are left to take over if the active node fails.'
  return createBanner('warning', title, text)
}
