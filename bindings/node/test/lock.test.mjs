// Acquiring, renewing, releasing and losing locks.

import assert from 'node:assert/strict'
import { AsyncLocalStorage } from 'node:async_hooks'
import test from 'node:test'
import { setImmediate } from 'node:timers/promises'
import { inspect } from 'node:util'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { Client, Lock, LockLost } from '../index.mjs'
import {
  block,
  eventually,
  mockServer,
  newClient,
  newKey,
  rejection,
  SHORT_LEASE_MS,
  sleep,
  startServer,
  subscribeDuring,
  waiterCount,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
setFlagsFromString('--expose-gc')
const collectGarbage = runInNewContext('gc')

test('acquire, inspect, release', async (t) => {
  const client = newClient(t, server, { name: 'the tester' })
  const key = newKey()

  const lock = await client.acquire(key, { leaseMs: 600_000 })
  assert.ok(lock instanceof Lock)
  assert.equal(lock.key, key)
  assert.equal(typeof lock.token, 'bigint')
  assert.equal(lock.leaseMs, 600_000)
  assert.ok(lock.remainingMs > 500_000 && lock.remainingMs <= 600_000)
  assert.equal(lock.held, true)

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
  assert.ok(state.remainingMs > 500_000 && state.remainingMs <= 600_000)
  // The two times may be rounded separately.
  assert.ok(Math.abs(state.ageMs + state.remainingMs - 600_000) <= 2)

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

test('a released lock retains its properties', async (t) => {
  const client = newClient(t, server)
  const first = await client.acquire(newKey())
  const other = await client.acquire(newKey(), { leaseMs: 20_000 })
  const renewed = await client.acquire(newKey())
  await renewed.renew({ leaseMs: 40_000 })
  const leases = [first, other, renewed].map((lock) => lock.leaseMs)
  // The default lease is 30 s, and a renewal does not change the property.
  assert.deepEqual(leases, [30_000, 20_000, 30_000])
  const { token } = first

  // Release `first` twice concurrently, and again below.
  const releases = [first.release(), first.release(), other.release(), renewed.release()]
  assert.deepEqual(await Promise.all(releases), [true, true, true, true])

  // Nothing that is done with the released locks may affect these newer ones.
  const later = await Promise.all(Array.from({ length: 5 }, () => client.acquire(newKey())))
  assert.equal(await first.release(), true)
  assert.equal((await rejection(first.renew())).name, 'RangeError')
  assert.deepEqual([first.held, first.remainingMs, first.token], [false, 0, token])
  assert.deepEqual(
    [first, other, renewed].map((lock) => lock.leaseMs),
    leases,
  )
  assert.equal(first.lostSignal.aborted, false)
  assert.equal(await first.waitLost(), 'released')
  assert.throws(() => first.check(), { name: 'RangeError', message: /released/ })
  assert.equal(first.detach(), token)
  await first[Symbol.asyncDispose]()

  for (const lock of later) assert.equal(lock.held, true)
  for (const lock of later) assert.equal(await lock.release(), true)
})

test('a released set retains its keys and tokens, byte for byte', async (t) => {
  const client = newClient(t, server, { namespace: `${newKey()}:` })
  const text = '\u00e9'
  const bytes = Uint8Array.of(0xe9) // The same letter in Latin-1, which is invalid UTF-8.
  const set = await client.acquireAll([bytes, text])
  const tokens = [(await client.inspect(text)).token, (await client.inspect(bytes)).token]

  assert.equal(await set.release(), true)
  assert.deepEqual([set.keys, set.keyBytes], [[text, '\ufffd'], Uint8Array.of(0xc3, 0xa9)])
  assert.deepEqual([set.tokenFor(text), set.tokenFor(bytes)], tokens)
})

test('a large batch of grants', async (t) => {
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
  const lock = await client.acquire(newKey(), { leaseMs: 20_000 })
  const released = lock.release()
  assert.equal((await rejection(lock.renew({ leaseMs: 50_000 }))).name, 'RangeError')
  assert.equal(await released, true)
  assert.equal(lock.leaseMs, 20_000)
})

test('util.inspect omits secrets', async (t) => {
  const client = newClient(t, server, { name: 'me', secret: 'sesame' })
  const plain = newClient(t, server)
  const lock = await plain.acquire('order:42')
  assert.equal(inspect(lock), `Lock { key: 'order:42', token: ${lock.token}n, held: true }`)

  await lock.release()
  assert.equal(inspect(lock), `Lock { key: 'order:42', token: ${lock.token}n, held: false }`)
  assert.equal(inspect(client), `Client { servers: [ '${server.address}' ], name: 'me' }`)
  assert.equal(
    inspect({ one: { lock } }, { breakLength: Infinity }),
    `{ one: { lock: Lock { key: 'order:42', token: ${lock.token}n, held: false } } }`,
  )
  assert.equal(inspect([[lock]], { depth: 1 }), '[ [ [Lock] ] ]')
})

test('waiters are served in FIFO order', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const first = await client.acquire(key)

  const order = []
  const calls = []
  for (let position = 1; position <= 10; position++) {
    calls.push(
      client.withLock(key, () => {
        order.push(position)
      }),
    )
    await waitForWaiters(client, key, position)
  }

  const queue = await client.waiters(key, { limit: 3 })
  assert.equal(queue.count, 10)
  assert.deepEqual(
    queue.first.map((waiter) => waiter.position),
    [1, 2, 3],
  )
  assert.ok(queue.first[0].waitedMs >= queue.first[2].waitedMs)

  await first.release()
  await Promise.all(calls)
  assert.deepEqual(order, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10])
})

test('listings default to 1000 rows', async (t) => {
  const mock = await mockServer(t, ([opcode, key], reply) => {
    if (opcode === 'W' || opcode === 'L') reply(`${opcode} ${key} 0`)
  })
  const client = newClient(t, mock)

  await client.waiters('k')
  await client.waiters('k', { limit: 5 })
  await client.locks()

  const requests = mock.lines
    .filter((line) => 'WL'.includes(line[0]))
    .map((line) => line.replace(/ #.*/, ''))
  assert.deepEqual(requests, ['W k 1000', 'W k 5', 'L - 1000'])
})

test('tryAcquire returns null for a held key', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.tryAcquire(key)
  assert.equal(await client.tryAcquire(key), null)
  assert.equal(await newClient(t, server).tryAcquire(key), null)
  assert.equal(await waiterCount(client, key), 0)

  await lock.release()
  const next = await client.tryAcquire(key)
  await next.release()
})

test('withLock releases and propagates the result', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  const result = await client.withLock(key, async (lock) => {
    assert.equal(lock.held, true)
    return 7
  })
  assert.equal(result, 7)
  assert.equal(await client.withLock(key, { leaseMs: 600_000 }, () => 'sync'), 'sync')
  assert.equal(await client.withLock(key, undefined, () => null), null)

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
  for (const body of failingBodies) assert.equal(await rejection(client.withLock(key, body)), oops)

  const afterEarlyRelease = await client.withLock(key, async (lock) => {
    await lock.release()
    return 1
  })
  assert.equal(afterEarlyRelease, 1)
  assert.equal((await client.inspect(key)).held, false)
})

test('Symbol.asyncDispose releases and closes', async () => {
  const client = new Client(server.address)
  const key = newKey()
  const lock = await client.acquire(key)
  await lock[Symbol.asyncDispose]()
  assert.equal((await client.inspect(key)).held, false)
  await lock[Symbol.asyncDispose]()

  await client[Symbol.asyncDispose]()
  assert.equal((await rejection(client.acquire(key))).code, 'ERR_CLOSED')
})

test('Client.connect waits for a connection', async (t) => {
  const client = await Client.connect([server.address, server.address])
  t.after(() => client.close())

  assert.equal((await client.status()).role, 'active')
  const status = await client.status()
  assert.equal(status.node, server.address)
  assert.deepEqual(status.standbys, [])
  assert.deepEqual(status.peers, [status.node])
  assert.deepEqual([status.voters, status.preemptionSuspended, status.problem], [null, false, null])
  assert.match(status.clusterId, /^[0-9a-f]{16}$/)
  assert.match(status.version, /^\d+\.\d+\.\d+/)
})

test('list, renew and release by token', async (t) => {
  const holder = newClient(t, server, { name: 'holder' })
  const operator = newClient(t, server)
  const prefix = `${newKey()}/`
  const locks = []
  for (let index = 0; index < 7; index++) locks.push(await holder.acquire(`${prefix}${index}`))

  const seen = []
  let after
  do {
    const page = await operator.locks({ prefix, after, limit: 3 })
    assert.ok(page.locks.length <= 3)
    seen.push(...page.locks)
    after = page.next ?? undefined
  } while (after !== undefined)
  assert.deepEqual(
    seen.map((lock) => [lock.key, lock.token, lock.name]).sort(),
    locks.map((lock) => [lock.key, lock.token, 'holder']).sort(),
  )

  for (const { key, token } of seen)
    assert.equal(await operator.renew(key, token, { leaseMs: 60_000 }), true)
  for (const { key, token } of seen) assert.equal(await operator.release(key, token), true)

  // The tokens are no longer valid.
  assert.equal(await operator.release(seen[0].key, seen[0].token), false)
  assert.equal(await operator.renew(seen[0].key, seen[0].token, { leaseMs: 1 }), false)
  for (const lock of locks) assert.equal(await lock.release(), false)
})

test('renew extends the lease', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey(), { leaseMs: 20_000 })
  await sleep(100)
  assert.ok(lock.remainingMs <= 20_000 - 100)

  const start = performance.now()
  await lock.renew()
  // The new lease counts from the request, however late the reply is.
  const toleranceMs = 50
  assert.ok(lock.remainingMs + (performance.now() - start) > 20_000 - toleranceMs)

  await lock.renew({ leaseMs: 600_000 })
  assert.ok(lock.remainingMs > 500_000)

  for (const leaseMs of [0, -1, NaN])
    assert.equal((await rejection(lock.renew({ leaseMs }))).name, 'RangeError')
  assert.equal((await rejection(lock.renew({ lease: 1 }))).name, 'TypeError')
  assert.equal((await rejection(lock.renew(1_000))).name, 'TypeError')
  assert.equal(await lock.release(), true)
})

test('an expired lock is not held at the next grant, and is reported once', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const events = []
  const lock = await client.acquire(key, {
    leaseMs: SHORT_LEASE_MS,
    onLost: (why) => events.push(why),
  })
  const next = client.acquire(key)
  lock.lostSignal.addEventListener('abort', () => events.push('signal'))

  const second = await next
  assert.equal(lock.held, false)
  await eventually(() => lock.lostSignal.aborted)
  assert.deepEqual([events[0], lock.lostSignal.reason.reason], ['expired', 'expired'])
  assert.equal(lock.lostSignal.reason.key, key)
  assert.throws(() => lock.lostSignal.throwIfAborted(), LockLost)
  assert.deepEqual(events.slice(1), ['signal'])

  assert.equal(await lock.release(), false)
  assert.equal(await second.release(), true)
  await sleep(50)
  assert.equal(events.length, 2)
})

test('waitLost tells a loss from a release, and can be aborted', async (t) => {
  const client = newClient(t, server)
  for (const [expected, end] of [
    ['released', (lock) => lock.release()],
    ['released', (lock) => lock.detach()],
    ['taken', (lock) => client.forceRelease(lock.key).then(() => rejection(lock.renew()))],
  ]) {
    const lock = await client.acquire(newKey())
    const waiting = lock.waitLost()
    const signal = AbortSignal.timeout(1)
    await assert.rejects(lock.waitLost({ signal }), { name: 'TimeoutError' })
    assert.equal(lock.held, true)

    await end(lock)
    assert.deepEqual([await waiting, await lock.waitLost()], [expected, expected])
  }
})

test('a loss is reported before its log record, in the context of the acquire', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const storage = new AsyncLocalStorage()
  const events = []
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === key) events.push(record.event)
  })
  const onLost = () => events.push(storage.getStore())
  const lock = await storage.run('request', () => client.acquire(key, { onLost }))
  const waiting = lock.waitLost().then((end) => events.push(end))

  const losing = client.forceRelease(key).then(() => rejection(lock.renew()))
  await Promise.all([losing, waiting])

  await eventually(() => events.length === 3)
  assert.deepEqual(events, ['request', 'taken', 'lock_lost'])
})

test('a loss is reported before its log record while earlier records are published', async (t) => {
  const client = newClient(t, server)
  const earlierKey = newKey()
  const key = newKey()
  const events = []
  const earlierRecords = []
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === earlierKey) earlierRecords.push(record)
    if (record.key === key) events.push(record.event)
  })
  const onLost = (reason) => events.push(reason)
  const locks = await Promise.all([
    client.acquire(earlierKey, { leaseMs: SHORT_LEASE_MS }),
    client.acquire(key, { leaseMs: 2 * SHORT_LEASE_MS, onLost }),
  ])

  // These immediates run just before those that publish records, with no wake-up in between.
  while (earlierRecords.length === 0) await setImmediate()
  block(2 * SHORT_LEASE_MS)

  await eventually(() => events.length === 2)
  assert.deepEqual(events, ['expired', 'lock_lost'])
  await Promise.all(locks.map((lock) => lock.release()))
})

test('a loss is reported before its log record while fairlock:locks has a subscriber', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const events = []
  subscribeDuring(t, 'fairlock:locks', () => {})
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === key) events.push(record.event)
  })
  // A batch publishes at most one record of this channel, so let that of the connection pass first.
  await client.status()
  const onLost = (reason) => events.push(reason)
  const lock = await client.acquire(key, { leaseMs: SHORT_LEASE_MS, onLost })

  // The lease expires during the grant's batch, which ends by publishing the waiting records.
  block(2 * SHORT_LEASE_MS)

  await eventually(() => events.length === 2)
  assert.deepEqual(events, ['expired', 'lock_lost'])
  await lock.release()
})

test('fairlock:locks reports the acquires that start while it has a subscriber', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const records = []
  const early = await client.acquire(key)
  subscribeDuring(t, 'fairlock:locks', (record) => {
    if (record.key === key) records.push(record)
  })

  await client.tryAcquire(key)
  const attached = await client.attach(key, early.detach())
  await sleep(60)
  await attached.release()
  await client.withLock(key, () => {})
  const leadership = await client.election(key).campaign('v')
  await leadership.resign()

  // The failed attempt has one record. The attach, the scope and the campaign have two each.
  const cycle = ['acquire granted', 'release released']
  const expected = ['acquire not_acquired', ...cycle, ...cycle, ...cycle]
  await eventually(() => records.length >= expected.length)
  assert.deepEqual(
    records.map(({ event, outcome }) => `${event} ${outcome}`),
    expected,
  )

  const [attempt, , release] = records
  assert.deepEqual([attempt.token, release.token], [undefined, attached.token])
  assert.ok(release.durationMs >= 50 && release.durationMs < 50_000)
  assert.equal(JSON.parse(JSON.stringify(release)).token, String(attached.token))
})

test('onLost runs after acquire resolves', async (t) => {
  const client = newClient(t, server)
  await client.status()
  const events = []
  const acquire = async () =>
    await client.acquire(newKey(), {
      leaseMs: SHORT_LEASE_MS,
      onLost: (reason) => events.push([reason, lock.held]),
    })

  const granted = acquire()
  // Block the event loop until the lease has expired.
  block(2 * SHORT_LEASE_MS)
  const lock = await granted

  await eventually(() => events.length > 0)
  assert.deepEqual(events, [['expired', false]])
  assert.equal(lock.lostSignal.reason.reason, 'expired')
})

test('lostSignal reflects an earlier loss', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey(), { leaseMs: SHORT_LEASE_MS })
  await eventually(() => !lock.held)
  assert.equal(lock.lostSignal.aborted, true)
  assert.equal(lock.lostSignal.reason.reason, 'expired')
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
  assert.deepEqual([lock.lostSignal.aborted, await other.locked(lock.key)], [false, false])
})

test('close tells a leader to resign', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const lock = await client.election(newKey()).campaign('me')

  const closing = client.close()
  assert.equal(await lock.waitLost(), 'closed')
  assert.equal(lock.lostSignal.reason.reason, 'closed')
  assert.equal(await other.locked(lock.key), true)

  await Promise.all([lock.resign(), closing])
  assert.equal(await other.locked(lock.key), false)
})

test('a released lock is never lost', async (t) => {
  const client = newClient(t, server)
  const events = []
  const lock = await client.acquire(newKey(), { leaseMs: 2_000, onLost: () => events.push('lost') })
  const { lostSignal } = lock
  await lock.release()

  // This lease ends after the first one would have.
  const later = await client.acquire(newKey(), { leaseMs: 2_000 })
  await later.waitLost()
  assert.equal(lostSignal.aborted, false)
  assert.deepEqual(events, [])
})

test('keepAlive survives a blocked event loop', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key, { leaseMs: 3_000, keepAlive: true })
  const { lostSignal } = lock
  const waiting = other.acquire(key)

  block(4_500) // Longer than the lease.
  assert.equal(lock.held, true)
  await sleep(20)
  assert.equal(lostSignal.aborted, false)

  assert.equal(await lock.release(), true)
  const next = await waiting
  await next.release()
})

test('keepAlive survives a blocked loop that starts calls', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  // Warm up the connections.
  for (let round = 0; round < 20; round++) await client.withLock(newKey(), () => {})

  const lock = await client.acquire(key, { leaseMs: 3_000, keepAlive: true })
  const attempts = []
  const end = performance.now() + 4_500 // Longer than the lease.
  while (performance.now() < end) {
    attempts.push(client.tryAcquire(key))
    block(10)
  }

  assert.equal(lock.held, true)
  assert.deepEqual(new Set(await Promise.all(attempts)), new Set([null]))
  assert.equal(await lock.release(), true)
})

/** Collects garbage until `condition` is true. */
function collectGarbageUntil(condition) {
  return eventually(() => {
    collectGarbage()
    return condition()
  }, String(condition))
}

test('GC keeps a lock and its listeners, and warns', async (t) => {
  const key = newKey()
  const events = []
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === key) events.push(record.event)
  })
  let lost
  const onLost = (reason) => {
    lost = reason
  }

  // `then` drops the lock, to which this function would otherwise keep a reference.
  const options = { leaseMs: 3_000, keepAlive: true, onLost }
  await new Client(server.address).acquire(key, options).then(() => {})
  await collectGarbageUntil(() => events.length > 0)

  // Only a renewal can detect the forced release.
  assert.equal(await newClient(t, server).forceRelease(key), true)
  await eventually(() => events.length > 1)
  assert.equal(lost, 'taken')
  assert.deepEqual(events, ['lock_discarded', 'lock_lost'])
})

test('GC stops the default renewal', async (t) => {
  const key = newKey()
  const messages = []
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === key) messages.push(record.message)
  })

  const client = newClient(t, server)
  await client.acquire(key).then(() => {})
  await collectGarbageUntil(() => messages.length > 0)
  assert.match(messages[0], /is not being renewed/)
})

test('GC of a released lock affects no other lock', async (t) => {
  const client = newClient(t, server)
  const use = async () => {
    const lock = await client.acquire(newKey())
    // Long enough to be registered for finalization.
    await sleep(150)
    await lock.release()
  }
  await Promise.all(Array.from({ length: 10 }, use))

  const later = await Promise.all(Array.from({ length: 10 }, () => client.acquire(newKey())))
  for (let round = 0; round < 5; round++) {
    collectGarbage()
    await sleep(5)
  }

  for (const lock of later) assert.equal((await client.inspect(lock.key)).token, lock.token)
  for (const lock of later) assert.equal(await lock.release(), true)
})

test('a held lock keeps its client alive', async () => {
  // Only the lock refers to the client.
  const acquire = async () =>
    new Client(server.address).acquire(newKey(), { leaseMs: 3_000, keepAlive: true })
  const lock = await acquire()

  // Together, the rounds take longer than the lease.
  for (let round = 0; round < 5; round++) {
    collectGarbage()
    await sleep(750)
  }
  assert.equal(lock.held, true)
  assert.equal(await lock.release(), true)
})

test('a pending call keeps its client alive', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  // Only the call refers to its client.
  const acquire = () => new Client(server.address).acquire(key)
  const waiting = acquire()
  await collectGarbageUntil(async () => (await waiterCount(client, key)) === 1)

  for (let round = 0; round < 5; round++) {
    collectGarbage()
    await sleep(5)
  }

  await lock.release()
  const next = await waiting
  await next.release()
})

test('an error in onLost is an uncaught exception', async (t) => {
  const client = newClient(t, server)
  const thrown = []
  const onUncaught = (error) => thrown.push(error.message)
  process.setUncaughtExceptionCaptureCallback(onUncaught)
  t.after(() => process.setUncaughtExceptionCaptureCallback(null))

  const onLost = () => {
    throw new Error('mine')
  }
  const lock = await client.acquire(newKey(), { leaseMs: SHORT_LEASE_MS, onLost })
  await eventually(() => lock.lostSignal.aborted)

  await eventually(() => thrown.length > 0)
  assert.deepEqual(thrown, ['mine'])
  assert.equal(await client.withLock(newKey(), () => 1), 1)
})

test('onLost can start new calls', async (t) => {
  const client = newClient(t, server)
  for (let round = 0; round < 3; round++) {
    const started = []
    const lock = await client.acquire(newKey(), {
      leaseMs: SHORT_LEASE_MS,
      onLost: () => {
        for (let index = 0; index < 5; index++) started.push(client.tryAcquire(newKey()))
      },
    })

    // Blocking the event loop puts the loss and these results in one batch.
    const calls = Array.from({ length: 5 }, () => client.inspect(newKey()))
    block(SHORT_LEASE_MS)

    for (const state of await Promise.all(calls)) assert.equal(state.held, false)
    await eventually(() => started.length === 5)
    for (const granted of await Promise.all(started)) assert.equal(await granted.release(), true)
    assert.equal(lock.held, false)
  }
})

test('a stream of results does not starve timers', async (t) => {
  const client = newClient(t, server)
  await client.status()
  let fired = false
  setTimeout(() => {
    fired = true
  }, 50)

  for (let calls = 0; !fired; calls++) {
    assert.ok(calls < 50, 'the timer did not fire')
    const status = client.status()
    // Block, so that the result is ready before control returns to the event loop.
    block(20)
    await status
  }
})

test('fenceSql returns only the public statements', async (t) => {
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

  await lock.release()
  assert.throws(() => lock.fenceSql('sqlite'), /^RangeError.*released/)

  await client.withLock(newKey(), { shared: true }, (shared) => {
    assert.throws(() => shared.fenceSql('sqlite'), RangeError)
  })
})
