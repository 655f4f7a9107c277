// Garbage collection of locks and clients.

import assert from 'node:assert/strict'
import test from 'node:test'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { Client } from '../index.js'
import {
  eventually,
  newClient,
  newKey,
  RENEWED_LEASE_MS,
  sleep,
  startServer,
  subscribeDuring,
  waiterCount,
} from './helpers.mjs'

const server = await startServer()

// Obtain `gc()` without a command-line flag. Only new contexts have the function.
setFlagsFromString('--expose-gc')
const collectGarbage = runInNewContext('gc')

/** Collects garbage until `condition` is true. */
function collectGarbageUntil(condition) {
  return eventually(() => {
    collectGarbage()
    return condition()
  }, String(condition))
}

/** As in lib/lock.js: the age by which a lock is registered for finalization. */
const REGISTRATION_DELAY_MS = 100

/** Collects garbage several times, with pauses of `totalMs` in all, during which finalizers run. */
async function collectGarbageRepeatedly({ totalMs = 25 } = {}) {
  const rounds = 5
  for (let round = 0; round < rounds; round++) {
    collectGarbage()
    await sleep(totalMs / rounds)
  }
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
  const options = { leaseMs: RENEWED_LEASE_MS, keepAlive: true, onLost }
  await new Client(server.address).acquire(key, options).then(() => {})
  await collectGarbageUntil(() => events.length > 0)

  // Only a renewal can detect the forced release.
  const operator = newClient(t, server)
  assert.equal(await operator.forceRelease(key), true)
  await eventually(() => events.length > 1)
  assert.equal(lost, 'taken')
  assert.deepEqual(events, ['lock_discarded', 'lock_lost'])
})

test('GC of a lock with the default renewal warns that it is not being renewed', async (t) => {
  const key = newKey()
  const messages = []
  subscribeDuring(t, 'fairlock', (record) => {
    if (record.key === key) messages.push(record.message)
  })

  const client = newClient(t, server)
  // `then` drops the lock, as in the previous test.
  await client.acquire(key).then(() => {})
  await collectGarbageUntil(() => messages.length > 0)
  assert.match(messages[0], /is not being renewed/)
})

test('GC of a released lock affects no other lock', async (t) => {
  const client = newClient(t, server)
  const lockCount = 10

  // Release locks that are old enough to have finalizers, which must not free any other handle.
  const holdAndRelease = async () => {
    const lock = await client.acquire(newKey())
    await sleep(1.5 * REGISTRATION_DELAY_MS)
    await lock.release()
  }
  await Promise.all(Array.from({ length: lockCount }, holdAndRelease))

  // Collect them while newer locks are held.
  const later = await Promise.all(Array.from({ length: lockCount }, () => client.acquire(newKey())))
  await collectGarbageRepeatedly()

  for (const lock of later) assert.equal((await client.inspect(lock.key)).token, lock.token)
  for (const lock of later) assert.equal(await lock.release(), true)
})

test('a held lock keeps its client alive', async () => {
  // Only the lock refers to the client.
  const acquire = async () =>
    new Client(server.address).acquire(newKey(), { leaseMs: RENEWED_LEASE_MS, keepAlive: true })
  const lock = await acquire()

  // The lock outlasts its lease only if the client keeps renewing it.
  await collectGarbageRepeatedly({ totalMs: 1.25 * RENEWED_LEASE_MS })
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
  await collectGarbageRepeatedly()

  // The call is still queued, and receives the grant.
  await lock.release()
  const next = await waiting
  await next.release()
})
