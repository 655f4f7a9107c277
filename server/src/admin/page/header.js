// The header: the node's role, and whether the page is current.

/** Sums up the banners in a few words. Returns `null` if none of them reports a problem. */
function trouble(status) {
  if (outage(status)) return outage(status)
  if (status.problems.some((problem) => problem.refuses_clients)) return 'refusing clients'
  return bannerLevel() === null ? null : 'needs attention'
}

/** Takes its colour from the banners, so they must be shown first. */
function showHeader(status) {
  const role = byId('role')
  role.hidden = false
  role.className = `pill ${bannerLevel() ?? status.role}`
  setText(role, status.role)

  setText(byId('node'), escapeText(status.node))
  setText(byId('term'), `term ${status.term}`)
  setText(byId('uptime'), `up ${formatDuration(status.uptime)}`)
  setText(byId('version'), `fairlock ${status.version}`)
  document.title = `${trouble(status) ?? status.role} · ${escapeText(status.node)} · fairlock`
}

function showIndicator(status) {
  if (trouble(status)) setIndicator(bannerLevel(), trouble(status))
  else if (isSnapshot(view.search)) setIndicator('', 'snapshot')
  else setIndicator('on', 'live')
}

function setIndicator(className, text) {
  byId('live').className = className
  setText(byId('live'), text)
}
