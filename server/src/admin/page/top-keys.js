// The overview's tables of contended keys and oldest locks.

function showTopKeys(status) {
  const isActive = status.role === 'active'
  byId('contention').hidden = !isActive
  byId('replicated-queues').hidden = isActive

  if (isActive) showContendedKeys(status)
  else showReplicatedQueues(status)
  showOldestLocks(status)
}

function showContendedKeys(status) {
  const longest = Math.max(...status.contended_keys.map((row) => row.waited), 0.001)
  const rows = status.contended_keys.map((row) => [
    { ...keyCell(row), className: 'key bar', barPercent: (100 * row.waited) / longest },
    numberCell(formatDuration(row.waited)),
    numberCell(formatCount(row.grants)),
    numberCell(formatCount(row.failed_waits)),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable(byId('contended'), rows, 'No recent waits.')
}

/** Only the active node records the waits that have ended. Other nodes know the present queues. */
function showReplicatedQueues(status) {
  const queued = status.contended_keys.filter((row) => row.waiters > 0)
  queued.sort((a, b) => b.waiters - a.waiters)
  const rows = queued.map((row) => [
    keyCell(row),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable(byId('queues'), rows, 'No waiters.')

  const hint = ['Contended keys are on the active node']
  if (!outage(status)) hint.push(', ', adminLink(status.active, status))
  setChildren(byId('queues-hint'), ...hint)
}

function showOldestLocks(status) {
  let emptyText = 'No locks held, other than by election leaders.'
  if (status.held === 0) emptyText = 'No locks held.'
  else if (!status.scan_complete) emptyText = 'Scanning…'

  updateTable(byId('oldest'), status.oldest_locks.map(lockCells), emptyText)
  setText(byId('seen'), status.scan_complete ? 'without election leaders' : 'scanning…')
}
