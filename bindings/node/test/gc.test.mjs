// Garbage collection of locks and clients.

import assert from 'node:assert/strict'
import test from 'node:test'
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { Client } from '../index.mjs'
import {
  eventually,
  newClient,
  newKey,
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
  const use = async () => {
    const lock = await client.acquire(newKey())
    // Longer than the 100 ms after which a lock is registered for finalization.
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
