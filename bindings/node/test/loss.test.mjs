// How a lost lock is reported: `onLost`, `lostSignal` and `waitLost`.

import assert from 'node:assert/strict'
import { AsyncLocalStorage } from 'node:async_hooks'
import test from 'node:test'
import { setImmediate } from 'node:timers/promises'
import { LockLost } from '../index.js'
import {
  block,
  eventually,
  newClient,
  newKey,
  rejection,
  SHORT_LEASE_MS,
  sleep,
  startServer,
  subscribeDuring,
} from './helpers.mjs'

const server = await startServer()

/** Releases `lock` by force, and makes sure with a renewal that its client has detected this. */
async function takeAway(client, lock) {
  await client.forceRelease(lock.key)
  await rejection(lock.renew())
}

test('an own eviction has aborted the signal when it resolves, and keeps the key', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  // Without a subscriber, each loss would print a warning.
  subscribeDuring(t, 'fairlock', () => {})

  // The I/O thread races with the event loop, so one round proves little.
  for (let round = 0; round < 100; round++) {
    const lock = await client.acquire(key)
    const signal = lock.lostSignal
    await client.evict(key)
    assert.equal(lock.held, false)
    assert.match(signal.reason?.message, /it was evicted/)

    assert.equal(await client.locked(key), true)
    assert.equal(await lock.release(), false)
  }
  assert.equal(await client.locked(key), false)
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

  // The expiry passes the key on. By then, the first lock must no longer claim to be held.
  const second = await next
  assert.equal(lock.held, false)

  // `onLost` runs first, and then the signal's listeners.
  await eventually(() => lock.lostSignal.aborted)
  assert.deepEqual(events, ['expired', 'signal'])
  assert.equal(lock.lostSignal.reason.reason, 'expired')
  assert.equal(lock.lostSignal.reason.key, key)
  assert.throws(() => lock.lostSignal.throwIfAborted(), LockLost)

  // The release must not report the loss again. No event marks that, so wait briefly.
  assert.equal(await lock.release(), false)
  assert.equal(await second.release(), true)
  await sleep(50)
  assert.deepEqual(events, ['expired', 'signal'])
})

test('a released lock is never lost', async (t) => {
  const client = newClient(t, server)
  const events = []
  // The release must come before the expiry, even on a busy machine.
  const leaseMs = 2_000
  const lock = await client.acquire(newKey(), { leaseMs, onLost: () => events.push('lost') })
  const { lostSignal } = lock
  await lock.release()

  // This lease ends after the first one would have.
  const later = await client.acquire(newKey(), { leaseMs })
  await later.waitLost()
  assert.equal(lostSignal.aborted, false)
  assert.deepEqual(events, [])
})

test('lostSignal reflects an earlier loss', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey(), { leaseMs: SHORT_LEASE_MS })
  await eventually(() => !lock.held)
  assert.equal(lock.lostSignal.aborted, true)
  assert.equal(lock.lostSignal.reason.reason, 'expired')
})

test('waitLost tells a loss from a release, and can be aborted', async (t) => {
  const client = newClient(t, server)
  const cases = [
    { end: (lock) => lock.release(), expected: 'released' },
    { end: (lock) => lock.detach(), expected: 'released' },
    { end: (lock) => takeAway(client, lock), expected: 'taken' },
  ]

  for (const { end, expected } of cases) {
    const lock = await client.acquire(newKey())
    const waiting = lock.waitLost()

    // Aborting one wait affects neither the other wait nor the lock.
    const signal = AbortSignal.timeout(1)
    await assert.rejects(lock.waitLost({ signal }), { name: 'TimeoutError' })
    assert.equal(lock.held, true)

    // The pending wait and a later one have the same result.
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

  await Promise.all([takeAway(client, lock), waiting])

  // The order is `onLost` with the acquire's store, then `waitLost`, then the log record.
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

  // Poll with immediates, which run just before those that publish records. The second lease then
  // expires while the loop is blocked, and the publisher runs before a wake-up delivers that loss.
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

  // A batch publishes at most one record of `fairlock`, so let that of the connection pass first.
  await client.status()
  const onLost = (reason) => events.push(reason)
  const lock = await client.acquire(key, { leaseMs: SHORT_LEASE_MS, onLost })

  // The lease expires during the grant's batch, which ends by publishing the waiting records.
  block(2 * SHORT_LEASE_MS)

  await eventually(() => events.length === 2)
  assert.deepEqual(events, ['expired', 'lock_lost'])
  await lock.release()
})

test('onLost runs after acquire resolves', async (t) => {
  const client = newClient(t, server)
  await client.status() // Connect first, so that the grant arrives promptly.

  // `onLost` reads `lock`, which throws if the assignment below has not run yet. The wrapper adds
  // an `await` between the acquire and that assignment, as applications do.
  const events = []
  const onLost = (reason) => events.push({ reason, held: lock.held })
  const acquire = async () => await client.acquire(newKey(), { leaseMs: SHORT_LEASE_MS, onLost })

  const granted = acquire()
  // Block the event loop until the lease has expired.
  block(2 * SHORT_LEASE_MS)
  const lock = await granted

  await eventually(() => events.length > 0)
  assert.deepEqual(events, [{ reason: 'expired', held: false }])
  assert.equal(lock.lostSignal.reason.reason, 'expired')
})

test('onLost can start new calls', async (t) => {
  const client = newClient(t, server)
  const callCount = 5

  // The composition of a batch depends on timing, so repeat the scenario.
  const rounds = 3
  for (let round = 0; round < rounds; round++) {
    const started = []
    const lock = await client.acquire(newKey(), {
      leaseMs: SHORT_LEASE_MS,
      onLost: () => {
        for (let index = 0; index < callCount; index++) started.push(client.tryAcquire(newKey()))
      },
    })

    // Blocking the event loop puts the loss and these results in one batch.
    const calls = Array.from({ length: callCount }, () => client.inspect(newKey()))
    block(SHORT_LEASE_MS)

    for (const state of await Promise.all(calls)) assert.equal(state.held, false)
    await eventually(() => started.length === callCount)
    for (const granted of await Promise.all(started)) assert.equal(await granted.release(), true)
    assert.equal(lock.held, false)
  }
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

  // The client still works.
  assert.equal(await client.withLock(newKey(), () => 1), 1)
})
