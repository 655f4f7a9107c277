// The overview's tables of contended keys and oldest locks.

function showTopKeys(status) {
  const longest = Math.max(...status.contended_keys.map((row) => row.waited), 0.001)
  const contended = status.contended_keys.map((row) => [
    { ...keyCell(row), className: 'key bar', barPercent: (100 * row.waited) / longest },
    numberCell(formatDuration(row.waited)),
    numberCell(formatCount(row.grants)),
    numberCell(formatCount(row.failed_waits)),
    numberCell(formatCount(row.waiters)),
    numberCell(formatDuration(row.holder_age)),
  ])
  updateTable(byId('contended'), contended, 'No recent waits.')

  updateTable(byId('oldest'), status.oldest_locks.map(lockCells), 'No locks held.')
  setText(byId('seen'), status.scan_complete ? 'without election leaders' : 'scanning…')
}
