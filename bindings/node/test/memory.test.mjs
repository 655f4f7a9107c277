// Memory use: leaks, and garbage that survives into the old generation.
//
// A leak grows the resident set in every round, whereas allocator noise does not, so one round with
// little growth is enough to pass.

import assert from 'node:assert/strict'
import { getEventListeners } from 'node:events'
import test from 'node:test'
import { GCProfiler, setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { Client } from '../index.js'
import {
  eventually,
  newClient,
  newKey,
  rejection,
  sleep,
  startServer,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()

const pairs = Number(process.env.FAIRLOCK_TEST_PAIRS ?? 20_000)
/** With the default number of pairs, a leak of 160 bytes for each exceeds this. */
const TOLERANCE_BYTES = 3 * 1024 * 1024
/** The rounds in which the heap and the allocator may still grow to their working size. */
const WARM_UP_ROUNDS = 2
/** Growth in this many consecutive rounds counts as a leak. */
const MEASURED_ROUNDS = 4

// Obtain `gc()` without a command-line flag. Only new contexts have the function.
setFlagsFromString('--expose-gc')
const collectGarbage = runInNewContext('gc')

async function residentBytes() {
  // Finalizers run after a collection and can create more garbage, so pause and repeat.
  const collections = 3
  const pauseMs = 10
  for (let count = 0; count < collections; count++) {
    collectGarbage()
    await sleep(pauseMs)
  }
  return process.memoryUsage().rss
}

async function assertNoLeak(t, work) {
  for (let round = 0; round < WARM_UP_ROUNDS; round++) await work()

  let before = await residentBytes()
  let minGrowth = Infinity
  for (let round = 0; round < MEASURED_ROUNDS && minGrowth >= TOLERANCE_BYTES; round++) {
    await work()
    const after = await residentBytes()
    t.diagnostic(`${Math.round(before / 1024)} KiB, then ${Math.round(after / 1024)} KiB`)
    minGrowth = Math.min(minGrowth, after - before)
    before = after
  }

  const message = `grew by at least ${Math.round(minGrowth / 1024)} KiB each time`
  assert.ok(minGrowth < TOLERANCE_BYTES, message)
}

/** Calls `task` with each index below `count`, with `concurrency` calls in flight. */
async function repeat(count, task, concurrency = 64) {
  let next = 0
  async function runTasks() {
    while (next < count) {
      const index = next
      next++
      await task(index)
    }
  }
  await Promise.all(Array.from({ length: concurrency }, runTasks))
}

test(`${pairs} acquire-release pairs per round leak no memory`, async (t) => {
  const client = newClient(t, server)
  const prefix = newKey()
  async function acquireAndRelease(index) {
    const lock = await client.acquire(`${prefix}/${index}`)
    // An arbitrary share of the locks has a listener that refers back to its lock.
    if (index % 7 === 0) lock.lostSignal.addEventListener('abort', () => lock)
    await lock.release()
  }

  await assertNoLeak(t, () => repeat(pairs, acquireAndRelease))
})

test('finished calls are not promoted to the old generation', async (t) => {
  const client = newClient(t, server)
  const prefix = newKey()
  const work = () => repeat(pairs, (index) => client.withLock(`${prefix}/${index}`, () => {}))

  await work()
  // This promotes the package's tables, as happens in any long-running process.
  collectGarbage()
  collectGarbage()

  // Scavenges collect the young generation, so old space grows in them only by promotion.
  const profiler = new GCProfiler()
  profiler.start()
  await work()
  const scavenges = profiler.stop().statistics.filter(({ gcType }) => gcType === 'Scavenge')
  assert.notEqual(scavenges.length, 0)

  const oldBytes = ({ heapSpaceStatistics }) =>
    heapSpaceStatistics.find(({ spaceName }) => spaceName === 'old_space').spaceUsedSize
  let promoted = 0
  for (const { beforeGC, afterGC } of scavenges) promoted += oldBytes(afterGC) - oldBytes(beforeGC)

  // About 30 bytes per pair are normal. Promoting the finished calls costs over 500.
  const maxBytesPerPair = 70
  assert.ok(promoted / pairs < maxBytesPerPair, `promoted ${promoted / pairs} bytes per pair`)
})

test('aborted and timed-out acquires with one long-lived signal leak no memory', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const forever = new AbortController()
  async function failToAcquire(index) {
    const signal = AbortSignal.any([forever.signal, AbortSignal.timeout(1)])

    // Odd calls are aborted, and even calls time out.
    const aborted = index % 2 === 1
    const options = aborted ? { signal } : { waitMs: 1, signal: forever.signal }
    const error = await rejection(client.acquire(key, options))
    assert.equal(error.name, aborted ? 'TimeoutError' : 'WaitTimeout')
  }

  // With this many calls, the tolerance amounts to about 5 KiB for each.
  const callsPerRound = 600
  await client.withLock(key, { keepAlive: true }, async () => {
    await assertNoLeak(t, () => repeat(callsPerRound, failToAcquire))
    await waitForWaiters(client, key, 0)
  })

  // That tolerance would hide a leaked subscription, which leaves a listener on the signal.
  assert.deepEqual(getEventListeners(forever.signal, 'abort'), [])
})

test('closed clients leak no memory and no connections', async (t) => {
  async function useClient() {
    // `newClient` would keep a reference to the client until the test ends.
    const client = new Client({ servers: server.address })
    await client.withLock(newKey(), () => {})
    await client.close()
  }

  // With this many clients, the tolerance amounts to about 20 KiB for each.
  const clientsPerRound = 150
  const concurrency = 8
  await assertNoLeak(t, () => repeat(clientsPerRound, useClient, concurrency))

  // The server has closed their connections too. A leak would leave hundreds, so the limit can
  // generously allow for the client that asks.
  const connectionLimit = 10
  const client = newClient(t, server)
  await eventually(async () => (await client.status()).connections < connectionLimit)
})
