// Acquiring, renewing and releasing locks, and the fencing statements of a held lock.

import assert from 'node:assert/strict'
import test from 'node:test'
import { Lock } from '../index.js'
import {
  block,
  DEFAULT_LEASE_MS,
  newClient,
  newKey,
  rejection,
  RENEWED_LEASE_MS,
  sleep,
  startServer,
  waiterCount,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()

// Two leases that differ from the default. No test waits for them to expire.
const CUSTOM_LEASE_MS = 20_000
const LONG_LEASE_MS = 600_000
/** A lock with `RENEWED_LEASE_MS` survives this long only if it is renewed. */
const BLOCKED_MS = 1.5 * RENEWED_LEASE_MS
/** More time than a test takes, even on a busy machine. */
const MAX_ELAPSED_MS = 100_000

function assertLongLeaseRemains({ remainingMs }) {
  assert.ok(remainingMs > LONG_LEASE_MS - MAX_ELAPSED_MS, `${remainingMs} ms remain`)
  assert.ok(remainingMs <= LONG_LEASE_MS, `${remainingMs} ms remain`)
}

test('the lock and inspect both describe a grant until it is released', async (t) => {
  const client = newClient(t, server, { name: 'the tester' })
  const key = newKey()

  const lock = await client.acquire(key, { leaseMs: LONG_LEASE_MS })
  assert.ok(lock instanceof Lock)
  assert.equal(lock.key, key)
  assert.equal(typeof lock.token, 'bigint')
  assert.equal(lock.leaseMs, LONG_LEASE_MS)
  assertLongLeaseRemains(lock)
  assert.equal(lock.held, true)

  // The times and the client's address vary, so the comparison masks them.
  const state = await client.inspect(key)
  assert.deepEqual(
    { ...state, ageMs: 0, remainingMs: 0, address: '' },
    {
      held: true,
      mode: 'exclusive',
      limit: null,
      weight: 1,
      holders: 1,
      heldWeight: 1,
      value: null,
      valueBytes: null,
      waiters: 0,
      token: lock.token,
      state: 'held',
      ageMs: 0,
      remainingMs: 0,
      user: null,
      name: 'the tester',
      address: '',
    },
  )
  assertLongLeaseRemains(state)
  // Each of the two times may be rounded by up to 1 ms.
  assert.ok(Math.abs(state.ageMs + state.remainingMs - LONG_LEASE_MS) <= 2)

  assert.equal(await lock.release(), true)
  assert.equal(lock.held, false)
  assert.equal(lock.remainingMs, 0)
  assert.equal(await lock.release(), true, 'release is idempotent')
  assert.deepEqual(await client.inspect(key), {
    held: false,
    waiters: 0,
    token: null,
    state: null,
    ageMs: null,
    remainingMs: null,
    user: null,
    name: null,
    address: null,
    mode: null,
    limit: null,
    weight: null,
    holders: 0,
    heldWeight: 0,
    value: null,
    valueBytes: null,
  })
})

test('a released lock retains its properties, and cannot affect newer locks', async (t) => {
  const client = newClient(t, server)

  // A renewal does not change `leaseMs`.
  const first = await client.acquire(newKey())
  const other = await client.acquire(newKey(), { leaseMs: CUSTOM_LEASE_MS })
  const renewed = await client.acquire(newKey())
  await renewed.renew({ leaseMs: LONG_LEASE_MS })
  const leases = [first, other, renewed].map((lock) => lock.leaseMs)
  assert.deepEqual(leases, [DEFAULT_LEASE_MS, CUSTOM_LEASE_MS, DEFAULT_LEASE_MS])
  const { token } = first

  // Release `first` twice concurrently, and again below.
  const releases = [first.release(), first.release(), other.release(), renewed.release()]
  assert.deepEqual(await Promise.all(releases), [true, true, true, true])

  // If the addon reused the handles of the released locks, these newer locks would receive them.
  const laterCount = 5 // More than the three released locks.
  const acquires = Array.from({ length: laterCount }, () => client.acquire(newKey()))
  const later = await Promise.all(acquires)

  // Each method behaves as for a released lock.
  assert.equal(await first.release(), true)
  assert.equal((await rejection(first.renew())).name, 'RangeError')
  assert.equal(first.lostSignal.aborted, false)
  assert.equal(await first.waitLost(), 'released')
  assert.throws(() => first.check(), { name: 'RangeError', message: /released/ })
  assert.equal(first.detach(), token)
  await first[Symbol.asyncDispose]()

  // The properties still describe the released locks.
  assert.deepEqual([first.held, first.remainingMs, first.token], [false, 0, token])
  assert.deepEqual(
    [first, other, renewed].map((lock) => lock.leaseMs),
    leases,
  )

  // None of that has affected the newer locks.
  for (const lock of later) assert.equal(lock.held, true)
  for (const lock of later) assert.equal(await lock.release(), true)
})

test('a released set retains its keys and tokens, byte for byte', async (t) => {
  const client = newClient(t, server, { namespace: `${newKey()}:` })
  const text = '\u00e9'
  const bytes = Uint8Array.of(0xe9) // The same letter in Latin-1, which is invalid UTF-8.
  const set = await client.acquireAll([bytes, text])
  const { token: textToken } = await client.inspect(text)
  const { token: bytesToken } = await client.inspect(bytes)

  // A set sorts its keys by their bytes, and `keyBytes` is the first key: `text` in UTF-8.
  assert.equal(await set.release(), true)
  assert.deepEqual([set.keys, set.keyBytes], [[text, '\ufffd'], Uint8Array.of(0xc3, 0xa9)])
  assert.equal(set.tokenFor(text), textToken)
  assert.equal(set.tokenFor(bytes), bytesToken)
})

test('each of many concurrent acquires receives its own grant', async (t) => {
  const client = newClient(t, server)
  const prefix = newKey()
  const count = 1_000

  const locks = await Promise.all(
    Array.from({ length: count }, (_, index) => client.acquire(`${prefix}/${index}`)),
  )
  const tokens = new Set(locks.map((lock) => lock.token))
  assert.equal(tokens.size, count)

  const states = await Promise.all(locks.map((lock) => client.inspect(lock.key)))
  assert.deepEqual(
    states.map((state) => state.token),
    [...tokens],
  )

  const results = await Promise.all(locks.map((lock) => lock.release()))
  assert.deepEqual(new Set(results), new Set([true]))
})

test('renew during release is rejected', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey(), { leaseMs: CUSTOM_LEASE_MS })

  const released = lock.release()
  assert.equal((await rejection(lock.renew({ leaseMs: LONG_LEASE_MS }))).name, 'RangeError')
  assert.equal(await released, true)
  assert.equal(lock.leaseMs, CUSTOM_LEASE_MS)
})

test('waiters are served in FIFO order', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const first = await client.acquire(key)

  // Queue the waiters one at a time, so that their order is known.
  const positions = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
  const order = []
  const calls = []
  for (const position of positions) {
    calls.push(
      client.withLock(key, () => {
        order.push(position)
      }),
    )
    await waitForWaiters(client, key, position)
  }

  // A listing counts all waiters, and shows the oldest ones.
  const queue = await client.waiters(key, { limit: 3 })
  assert.equal(queue.count, positions.length)
  assert.deepEqual(
    queue.first.map((waiter) => waiter.position),
    [1, 2, 3],
  )
  assert.ok(queue.first[0].waitedMs >= queue.first.at(-1).waitedMs)

  await first.release()
  await Promise.all(calls)
  assert.deepEqual(order, positions)
})

test('tryAcquire returns null for a held key', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.tryAcquire(key)
  assert.equal(await client.tryAcquire(key), null)
  const other = newClient(t, server)
  assert.equal(await other.tryAcquire(key), null)
  assert.equal(await waiterCount(client, key), 0)

  await lock.release()
  const next = await client.tryAcquire(key)
  await next.release()
})

test('withLock releases and propagates the result', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  // The body may be asynchronous or not, and the options may be omitted or undefined.
  const result = await client.withLock(key, async (lock) => {
    assert.equal(lock.held, true)
    return 7
  })
  assert.equal(result, 7)
  assert.equal(await client.withLock(key, { leaseMs: LONG_LEASE_MS }, () => 'sync'), 'sync')
  assert.equal(await client.withLock(key, undefined, () => null), null)
  assert.equal(await client.locked(key), false)

  // A body that fails also releases the key.
  const oops = new Error('oops')
  const failingBodies = [
    async () => {
      throw oops
    },
    () => {
      throw oops
    },
    // The body's error takes precedence over the loss.
    async (lock) => {
      await client.release(key, lock.token)
      throw oops
    },
  ]
  for (const body of failingBodies) {
    assert.equal(await rejection(client.withLock(key, body)), oops)
    assert.equal(await client.locked(key), false)
  }

  // A release by the body does not count as a loss.
  const afterEarlyRelease = await client.withLock(key, async (lock) => {
    await lock.release()
    return 1
  })
  assert.equal(afterEarlyRelease, 1)
  assert.equal((await client.inspect(key)).held, false)
})

test('renew extends the lease, and rejects invalid options', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey(), { leaseMs: CUSTOM_LEASE_MS })

  // Use up more of the lease than the check of the renewal tolerates.
  const usedMs = 100
  const toleranceMs = usedMs / 2
  await sleep(usedMs)
  assert.ok(lock.remainingMs <= CUSTOM_LEASE_MS - usedMs)

  // The new lease counts from the request, however late the reply is.
  const start = performance.now()
  await lock.renew()
  const { remainingMs } = lock
  const elapsedMs = performance.now() - start
  assert.ok(remainingMs + elapsedMs > CUSTOM_LEASE_MS - toleranceMs)

  await lock.renew({ leaseMs: LONG_LEASE_MS })
  assert.ok(lock.remainingMs > LONG_LEASE_MS - MAX_ELAPSED_MS)

  // Invalid options fail the call, and leave the lock held.
  for (const leaseMs of [0, -1, NaN]) {
    assert.equal((await rejection(lock.renew({ leaseMs }))).name, 'RangeError')
  }
  assert.equal((await rejection(lock.renew({ lease: 1 }))).name, 'TypeError')
  assert.equal((await rejection(lock.renew(1_000))).name, 'TypeError')
  assert.equal(await lock.release(), true)
})

test('keepAlive survives a blocked event loop', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key, { leaseMs: RENEWED_LEASE_MS, keepAlive: true })
  const { lostSignal } = lock
  const waiting = other.acquire(key)

  block(BLOCKED_MS)
  assert.equal(lock.held, true)

  // Let the event loop deliver a loss, if there is one.
  await sleep(20)
  assert.equal(lostSignal.aborted, false)

  assert.equal(await lock.release(), true)
  const next = await waiting
  await next.release()
})

test('keepAlive survives a blocked loop that starts calls', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  // Start from a client that is connected and has been busy. The number of calls is arbitrary.
  const warmUpCalls = 20
  for (let round = 0; round < warmUpCalls; round++) await client.withLock(newKey(), () => {})

  const lock = await client.acquire(key, { leaseMs: RENEWED_LEASE_MS, keepAlive: true })

  // The loop never yields, so the results pile up. They must not hold back the renewals.
  const callIntervalMs = 10
  const attempts = []
  const end = performance.now() + BLOCKED_MS
  while (performance.now() < end) {
    attempts.push(client.tryAcquire(key))
    block(callIntervalMs)
  }

  assert.equal(lock.held, true)
  assert.deepEqual(new Set(await Promise.all(attempts)), new Set([null]))
  assert.equal(await lock.release(), true)
})

test('fenceSql returns only the public statements, for a held exclusive lock', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey())

  const sql = lock.fenceSql('postgresql')
  assert.deepEqual(Object.keys(sql), ['table', 'claim', 'check', 'reset'])
  assert.match(sql.table, /^CREATE TABLE fairlock_fence/)
  for (const statement of [sql.claim, sql.check]) assert.ok(statement.includes(lock.token))
  assert.equal(sql.reset, undefined)
  assert.match(lock.fenceSql('mariadb').reset, /wait_timeout/)

  assert.throws(() => lock.fenceSql('oracle'), /^RangeError.*dialect must be/)
  assert.throws(() => lock.fenceSql(), /^TypeError.*dialect must be/)

  // Neither a released lock nor a shared one can fence a write.
  await lock.release()
  assert.throws(() => lock.fenceSql('sqlite'), /^RangeError.*released/)

  await client.withLock(newKey(), { shared: true }, (shared) => {
    assert.throws(() => shared.fenceSql('sqlite'), RangeError)
  })
})
