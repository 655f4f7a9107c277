// Shared locks, semaphores, lock sets and elections.

import assert from 'node:assert/strict'
import test from 'node:test'
import { newClient, newKey, startServer, waitForWaiters } from './helpers.mjs'

const MAX_VALUE_BYTES = 512

const server = await startServer()
const shared = { shared: true }

test('readers share a key but do not overtake a writer', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const readers = [await client.acquire(key, shared), await client.acquire(key, shared)]

  // Once a writer is queued, a third reader cannot join the two holders.
  const writer = client.acquire(key)
  assert.equal(await client.tryAcquire(key, shared), null)
  const { first } = await client.holders(key)
  assert.deepEqual(
    first.map(({ token, mode }) => [token, mode]),
    readers.map(({ token }) => [token, 'shared']),
  )

  for (const reader of readers) await reader.release()
  const writeLock = await writer
  assert.ok(writeLock.token > readers[1].token)
})

test('a semaphore counts weights against the limit of each request', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  // Two of three requests fit a limit of two.
  const permits = await Promise.all([1, 2, 3].map(() => client.tryAcquire(key, { limit: 2 })))
  assert.deepEqual(permits.map(Boolean), [true, true, false])

  // This request's own limit has room for its weight: 1 + 1 + 3.
  await client.acquire(key, { limit: 5, weight: 3 })

  // A key with permits refuses a plain lock, and invalid limits and weights are rejected.
  await assert.rejects(client.acquire(key), {
    name: 'Refused',
    serverCode: 'conflict',
  })
  for (const options of [{ limit: 0 }, { limit: 1.5 }, { limit: 2, ...shared }]) {
    await assert.rejects(client.acquire(key, options), RangeError)
  }
  await assert.rejects(client.acquire(key, { limit: 2, weight: 1.5 }), /^RangeError.*weight/)

  // The limit and the weight are those of the first holder.
  const { mode, limit, weight, holders, heldWeight } = await client.inspect(key)
  assert.deepEqual(
    { mode, limit, weight, holders, heldWeight },
    { mode: 'permit', limit: 2, weight: 1, holders: 3, heldWeight: 1 + 1 + 3 },
  )

  // The five permits in use leave no room under this limit, so the request waits.
  const waiting = client.acquire(key, { limit: 4, weight: 2 })
  const [waiter] = (await client.waiters(key)).first
  assert.deepEqual([waiter.limit, waiter.weight], [4, 2])

  // A forced release ends all three grants, which admits the waiter.
  assert.equal(await client.forceRelease(key), true)
  const granted = await waiting
  await granted.release()
  assert.equal(await client.locked(key), false)
})

test('a lock set is acquired and lost as a whole, and cannot be empty', async (t) => {
  const client = newClient(t, server, { namespace: `${newKey()}:` })

  // The keys are sorted and deduplicated. The loss of one key fails the scope.
  const body = async (set) => {
    assert.deepEqual(set.keys, ['a', 'b'])
    assert.equal(set.tokenFor('b'), (await client.inspect('b')).token)
    assert.throws(() => set.tokenFor('c'), RangeError)
    await client.forceRelease('b')
  }
  await assert.rejects(client.withLockAll(['b', 'a', Buffer.from('b')], body), {
    name: 'LockLost',
    key: 'b',
  })

  // An attempt that finds one key held keeps none of the others.
  await client.withLock('b', async () => {
    assert.equal(await client.tryAcquireAll(['a', 'b']), null)
  })
  assert.equal(await client.locked('a'), false)

  await assert.rejects(client.acquireAll([]), /1 to 1024 keys, got 0/)
})

test('an observer follows the leader until it is aborted', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const election = client.election(key)
  const stop = new AbortController()
  const observer = election.observe({ signal: stop.signal })
  async function nextLeaderValue() {
    const { value: leader } = await observer.next()
    return leader?.value
  }

  // At first there is no leader.
  assert.equal(await nextLeaderValue(), undefined)

  // The first candidate wins at once.
  const [value, first] = await Promise.all([nextLeaderValue(), election.campaign('first')])
  assert.equal(value, 'first')

  // The second waits, and leads once the first resigns.
  const second = election.campaign('second')
  await waitForWaiters(client, key, 1)
  const [nextValue, resigned] = await Promise.all([nextLeaderValue(), first.resign()])
  assert.equal(resigned, true)
  assert.equal(nextValue, 'second')

  const leader = await election.leader()
  const secondLock = await second
  assert.equal(leader.token, secondLock.token)

  // The abort ends a pending wait for the next change.
  setImmediate(() => stop.abort())
  await assert.rejects(nextLeaderValue(), { name: 'AbortError' })
})

test('a campaign with a past deadline tries once, and invalid ones are rejected', async (t) => {
  const election = newClient(t, server).election(newKey())
  const lock = await election.campaign('first', { deadline: 0 })
  await assert.rejects(election.campaign('second', { deadline: 0 }), { name: 'WaitTimeout' })

  // `deadline` excludes `waitMs`, and the length of the value is limited.
  await assert.rejects(election.campaign('second', { deadline: 0, waitMs: 5 }), RangeError)
  const longValue = 'x'.repeat(MAX_VALUE_BYTES + 1)
  await assert.rejects(election.campaign(longValue), /at most 512 bytes long, got 513/)
  await lock.resign()
})
