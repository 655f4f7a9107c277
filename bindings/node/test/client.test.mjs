// The client: connecting, closing, the calls that need no `Lock`, and the delivery of results.

import assert from 'node:assert/strict'
import test from 'node:test'
import { Client } from '../index.js'
import {
  block,
  eventually,
  mockServer,
  newClient,
  newKey,
  rejection,
  startServer,
} from './helpers.mjs'

const server = await startServer()

test('Client.connect returns a client that reports the status of its node', async (t) => {
  // An address may be listed twice.
  const client = await Client.connect([server.address, server.address])
  t.after(() => client.close())

  const status = await client.status()
  assert.equal(status.role, 'active')
  assert.equal(status.node, server.address)
  assert.deepEqual(status.standbys, [])
  assert.deepEqual(status.peers, [status.node])
  assert.equal(status.voters, null)
  assert.equal(status.preemptionSuspended, false)
  assert.equal(status.problem, null)
  assert.match(status.clusterId, /^[0-9a-f]{16}$/)
  assert.match(status.version, /^\d+\.\d+\.\d+/)
})

test('Symbol.asyncDispose releases and closes', async () => {
  const client = new Client(server.address)
  const key = newKey()
  const lock = await client.acquire(key)
  await lock[Symbol.asyncDispose]()
  assert.equal((await client.inspect(key)).held, false)

  // A second disposal does not throw.
  await lock[Symbol.asyncDispose]()

  await client[Symbol.asyncDispose]()
  assert.equal((await rejection(client.acquire(key))).code, 'ERR_CLOSED')
})

test('close warns about a held lock, which stays usable', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const lock = await client.acquire(newKey())

  const warnings = []
  const onWarning = ({ code, message }) => {
    if (message.includes(lock.key)) warnings.push(code)
  }
  process.on('warning', onWarning)
  t.after(() => process.off('warning', onWarning))

  await client.close()
  await eventually(() => warnings.includes('FAIRLOCK_LOCKS_HELD'))

  await lock.renew()
  await lock[Symbol.asyncDispose]()
  assert.equal(lock.lostSignal.aborted, false)
  assert.equal(await other.locked(lock.key), false)
})

test('close tells a leader to resign', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const lock = await client.election(newKey()).campaign('me')

  // The leader is notified, but holds the key until it resigns.
  const closing = client.close()
  assert.equal(await lock.waitLost(), 'closed')
  assert.equal(lock.lostSignal.reason.reason, 'closed')
  assert.equal(await other.locked(lock.key), true)

  await Promise.all([lock.resign(), closing])
  assert.equal(await other.locked(lock.key), false)
})

test('listings default to 1000 rows', async (t) => {
  // The mock has no waiters (W), holders (B) or locks (L) to list.
  const listings = ['W', 'B', 'L']
  const mock = await mockServer(t, ([opcode, key], reply) => {
    if (listings.includes(opcode)) reply(`${opcode} ${key} 0`)
  })
  const client = newClient(t, mock)

  await client.waiters('k')
  await client.waiters('k', { limit: 5 })
  await client.holders('k')
  await client.locks()

  // Compare the listing requests, without their tags.
  const requests = mock.lines
    .filter((line) => listings.includes(line[0]))
    .map((line) => line.replace(/ #.*/, ''))
  assert.deepEqual(requests, ['W k 1000', 'W k 5', 'B k 1000', 'L - 1000'])
})

test('another client can renew and release locks with their listed tokens', async (t) => {
  const holder = newClient(t, server, { name: 'holder' })
  const operator = newClient(t, server)
  const prefix = `${newKey()}/`

  // The locks fill two pages and part of a third.
  const pageSize = 3
  const lockCount = 2 * pageSize + 1
  const locks = []
  for (let index = 0; index < lockCount; index++) {
    locks.push(await holder.acquire(`${prefix}${index}`))
  }

  // Another client finds each of them exactly once.
  const seen = []
  let after
  do {
    const page = await operator.locks({ prefix, after, limit: pageSize })
    assert.ok(page.locks.length <= pageSize)
    seen.push(...page.locks)
    after = page.next ?? undefined
  } while (after !== undefined)
  assert.deepEqual(
    seen.map((lock) => [lock.key, lock.token, lock.name]).sort(),
    locks.map((lock) => [lock.key, lock.token, 'holder']).sort(),
  )

  // The listed tokens suffice to renew and release the locks.
  for (const { key, token } of seen) {
    assert.equal(await operator.renew(key, token, { leaseMs: 60_000 }), true)
  }
  for (const { key, token } of seen) assert.equal(await operator.release(key, token), true)

  // The tokens are no longer valid.
  assert.equal(await operator.release(seen[0].key, seen[0].token), false)
  assert.equal(await operator.renew(seen[0].key, seen[0].token, { leaseMs: 1 }), false)
  for (const lock of locks) assert.equal(await lock.release(), false)
})

test('a stream of results does not starve timers', async (t) => {
  const client = newClient(t, server)
  await client.status()

  const callMs = 20
  let fired = false
  setTimeout(() => {
    fired = true
  }, 2.5 * callMs)

  // The timer is due after three calls, and the client yields to timers at every eighth wake-up.
  // The limit is several times their sum, and far below the 1,000 wake-ups that Node would allow.
  const maxCalls = 50
  for (let calls = 0; !fired; calls++) {
    assert.ok(calls < maxCalls, 'the timer did not fire')
    const status = client.status()
    // Block, so that the result is ready before control returns to the event loop.
    block(callMs)
    await status
  }
})
