// The header: the node's role, and whether the page is current.

function showHeader(status) {
  const role = byId('role')
  role.hidden = false
  role.className = `pill ${outage(status) ? 'down' : status.role}`
  setText(role, status.role)

  setText(byId('node'), escapeText(status.node))
  setText(byId('term'), `term ${status.term}`)
  setText(byId('uptime'), `up ${formatDuration(status.uptime)}`)
  setText(byId('version'), `fairlock ${status.version}`)
  document.title = `${outage(status) ?? status.role} · ${escapeText(status.node)} · fairlock`
}

function setIndicator(className, text) {
  byId('live').className = className
  setText(byId('live'), text)
}
