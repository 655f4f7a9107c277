// The holders and the queue of one key.

async function refreshKey(requestedView) {
  const { openedKey, holdersAfter } = requestedView
  if (openedKey === null) return

  const query = keyQuery('key', openedKey)
  const queue = await fetchJson(`waiters.json?limit=50&${query}`)
  const page = await fetchJson(`holders.json?limit=50&after=${holdersAfter ?? ''}&${query}`)
  if (requestedView !== view) return

  setText(byId('holder-count'), page.count === 0 ? '' : plural(page.count, 'holder'))
  const emptyText = page.count === 0 ? 'No holders.' : 'No more holders.'
  updateTable(byId('holders'), page.holders.map(holderCells), emptyText)
  updatePager(byId('holder-page'), {
    cursor: 'holdersAfter',
    next: page.next,
    nextLabel: 'Next page',
    firstLabel: 'First page',
  })

  setText(byId('queue-count'), queueSummary(queue))
  updateTable(byId('waiters'), queue.waiters.map(waiterCells), 'No waiters.')
}

function queueSummary({ count, waiters }) {
  if (count === 0) return ''
  const total = plural(count, 'request')
  return count > waiters.length ? `the first ${waiters.length} of ${total}` : total
}
