// Leak checks. A leak grows the resident set in every round, whereas allocator noise does not, so
// one round with little growth is enough to pass.

import assert from 'node:assert/strict'
import test from 'node:test'
import { GCProfiler, setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'
import { eventually, newClient, newKey, rejection, startServer, waiterCount } from './helpers.mjs'

const server = await startServer()
const pairs = Number(process.env.FAIRLOCK_TEST_PAIRS ?? 20_000)
setFlagsFromString('--expose-gc')
const collectGarbage = runInNewContext('gc')

async function residentBytes() {
  for (let round = 0; round < 3; round++) {
    collectGarbage()
    await new Promise((resolve) => setTimeout(resolve, 10))
  }
  return process.memoryUsage().rss
}

async function assertNoLeak(t, work, tolerance) {
  await work()
  await work()
  let before = await residentBytes()
  let minGrowth = Infinity
  for (let round = 0; round < 4 && minGrowth >= tolerance; round++) {
    await work()
    const after = await residentBytes()
    t.diagnostic(`${Math.round(before / 1024)} KiB, then ${Math.round(after / 1024)} KiB`)
    minGrowth = Math.min(minGrowth, after - before)
    before = after
  }
  assert.ok(minGrowth < tolerance, `grew by at least ${Math.round(minGrowth / 1024)} KiB each time`)
}

/** Calls `task` with each index below `count`, with `concurrency` calls in flight. */
async function repeat(count, task, concurrency = 64) {
  let next = 0
  await Promise.all(
    Array.from({ length: concurrency }, async () => {
      while (next < count) await task(next++)
    }),
  )
}

test(`${pairs} acquire-release pairs per round`, async (t) => {
  const client = newClient(t, server)
  const prefix = newKey()
  await assertNoLeak(
    t,
    () =>
      repeat(pairs, async (index) => {
        const lock = await client.acquire(`${prefix}/${index}`)
        if (index % 7 === 0) lock.lostSignal.addEventListener('abort', () => lock)
        await lock.release()
      }),
    3 << 20,
  )
})

test('finished calls are not promoted to the old generation', async (t) => {
  const client = newClient(t, server)
  const prefix = newKey()
  const work = () => repeat(pairs, (index) => client.withLock(`${prefix}/${index}`, () => {}))

  await work()
  // This promotes the package's tables, as happens in any long-running process.
  collectGarbage()
  collectGarbage()

  const profiler = new GCProfiler()
  profiler.start()
  await work()
  const scavenges = profiler.stop().statistics.filter(({ gcType }) => gcType === 'Scavenge')
  assert.notEqual(scavenges.length, 0)

  const oldBytes = ({ heapSpaceStatistics }) =>
    heapSpaceStatistics.find(({ spaceName }) => spaceName === 'old_space').spaceUsedSize
  const promoted = scavenges.reduce((sum, s) => sum + oldBytes(s.afterGC) - oldBytes(s.beforeGC), 0)
  assert.ok(promoted / pairs < 70, `promoted ${promoted / pairs} bytes per pair`)
})

test('aborted and timed-out acquires with one long-lived signal', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const forever = new AbortController()
  await client.withLock(key, { keepAlive: true }, async () => {
    await assertNoLeak(
      t,
      () =>
        repeat(600, async (index) => {
          // Node 20 can collect an `AbortSignal.timeout` that only `any` refers to.
          const timeout = new AbortController()
          setTimeout(() => timeout.abort(), 1)
          const signal = AbortSignal.any([forever.signal, timeout.signal])
          await rejection(
            client.acquire(key, index % 2 ? { signal } : { waitMs: 1, signal: forever.signal }),
          )
        }),
      3 << 20,
    )
    await eventually(async () => (await waiterCount(client, key)) === 0)
  })
})

test('creating and closing clients', async (t) => {
  await assertNoLeak(
    t,
    () =>
      repeat(
        150,
        async () => {
          const client = newClient({ after() {} }, server)
          await client.withLock(newKey(), () => {})
          await client.close()
        },
        8,
      ),
    3 << 20,
  )
  const client = newClient(t, server)
  await eventually(async () => (await client.status()).connections < 10)
})
