// The overview's table of users.

/** Of more users than this, the table shows those with the oldest locks. */
const MAX_USER_ROWS = 100

async function refreshUsers(status) {
  if (byId('overview').hidden) return

  const { users } = await fetchJson('users.json')
  const isActive = status.role === 'active'
  const rows = selectUsers(users).map((user) => userCells(user, isActive))

  // The list always has an entry for the clients without a user.
  byId('user-list').hidden = users.length === 1
  updateTable(byId('users'), rows, 'No users.')

  let hint = 'counts since this node started'
  if (rows.length < users.length) {
    hint = `the ${rows.length} with the oldest locks of ${formatCount(users.length)}, ${hint}`
  }
  setText(byId('users-hint'), hint)
}

/** Returns the users to show, in their original order. */
function selectUsers(users) {
  const age = (user) => user.oldest_lock?.age ?? -1
  const oldestFirst = users.toSorted((a, b) => age(b) - age(a))
  const selected = new Set(oldestFirst.slice(0, MAX_USER_ROWS))
  return users.filter((user) => selected.has(user))
}

function userCells(user, isActive) {
  // Only the active node ends leases and waits.
  const activeCount = (count) => numberCell(isActive ? formatCount(count) : '–')

  return [
    userNameCell(user.user),
    oldestLockCell(user.oldest_lock),
    numberCell(formatCount(user.holders)),
    numberCell(formatCount(user.waiters)),
    numberCell(formatBytes(user.memory_used)),
    activeCount(user.expired),
    activeCount(user.failed_waits),
    numberCell(user.logins.map(formatCount).join(' / ') || '–'),
  ]
}

function userNameCell(name) {
  if (name === null) return { text: 'No user', small: 'or a removed one' }
  return { className: 'client', text: escapeText(name) }
}

function oldestLockCell(lock) {
  if (lock === null) return { text: '–' }
  return { ...keyCell(lock), small: `held for ${formatDuration(lock.age)}` }
}
