// The channels that report acquires and releases: the traces of `fairlock:acquire`, and the records
// of `fairlock:locks`. tests/recipes connects the tracing channel to OpenTelemetry.

import assert from 'node:assert/strict'
import { AsyncLocalStorage } from 'node:async_hooks'
import diagnostics from 'node:diagnostics_channel'
import test from 'node:test'
import { LockLost, WaitTimeout } from '../index.js'
import {
  eventually,
  newClient,
  newKey,
  rejection,
  runScript,
  sleep,
  startServer,
  subscribeDuring,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
const channel = diagnostics.tracingChannel('fairlock:acquire')

/** As in lib/log.js: the number of acquire and release records that the addon buffers. */
const MAX_LOCK_RECORDS = 5_000

/** Subscribes to the tracing channel until the test ends. */
function subscribe(t, subscribers) {
  channel.subscribe(subscribers)
  t.after(() => channel.unsubscribe(subscribers))
}

/** Returns an array that receives the context of each acquire that ends. */
function collectTraces(t) {
  const ended = []
  subscribe(t, { asyncEnd: (context) => ended.push({ ...context }) })
  return ended
}

/** Returns an array that receives the records of `fairlock:locks`. */
function collectRecords(t) {
  const records = []
  subscribeDuring(t, 'fairlock:locks', (record) => records.push(record))
  return records
}

test('every form of acquire is traced once, but no campaign or attach', async (t) => {
  const client = newClient(t, server, { namespace: `${newKey()}:` })
  const ended = collectTraces(t)

  // A trace names the first key of a set, in byte order.
  const locks = [
    await client.acquire('a'),
    await client.tryAcquire('b', { shared: true }),
    // "c" and a byte that is not valid UTF-8.
    await client.acquire(Uint8Array.of(0x63, 0xff), { limit: 2 }),
    // UTF-16 sorts these two the other way round.
    await client.acquireAll(['\u{1f512}', '\uff21']),
    await client.tryAcquireAll(['e', 'd']),
    await client.withLock('f', (lock) => lock),
    await client.withLockAll(['h', 'g'], (lock) => lock),
  ]

  // None of these calls is traced.
  const leadership = await client.election('leader').campaign('me')
  await leadership.resign()
  const tokenOfA = locks[0].detach()
  const attached = await client.attach('a', tokenOfA)
  await attached.release()
  await Promise.all(locks.map((lock) => lock.release()))

  assert.deepEqual(
    ended.map(({ key, mode }) => `${key} ${mode}`),
    [
      'a exclusive',
      'b shared',
      'c\ufffd permit',
      '\uff21 exclusive',
      'd exclusive',
      'f exclusive',
      'g exclusive',
    ],
  )
  for (const [index, { key, outcome, result }] of ended.entries()) {
    assert.equal(result, locks[index])
    assert.deepEqual([key, outcome], [result.key, 'granted'])
  }
})

test('the outcome is that of the acquire record', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const held = await newClient(t, server).acquire(key)
  const ended = collectTraces(t)
  const records = collectRecords(t)

  /** Starts an acquire, and runs `action` once it is queued. */
  async function interrupt(caller, action, options) {
    const acquire = rejection(caller.acquire(key, options))
    await waitForWaiters(client, key, 1)
    await action()
    await acquire
    await waitForWaiters(client, key, 0)
  }

  function abortWith(reason) {
    const controller = new AbortController()
    return interrupt(client, () => controller.abort(reason), { signal: controller.signal })
  }

  const closing = newClient(t, server)
  const unreachable = newClient(t, '127.0.0.1:1', { retryForMs: 0 })
  // Even on a busy machine, a call reaches the queue of `key` within this time.
  const waitMs = 1_000
  const cases = [
    { outcome: 'not_acquired', acquire: () => client.tryAcquire(key) },
    // A past deadline makes the call a try.
    { outcome: 'not_acquired', acquire: () => rejection(client.acquire(key, { deadline: 0 })) },

    { outcome: 'timeout', acquire: () => rejection(client.acquire(key, { waitMs: 1 })) },
    {
      outcome: 'timeout',
      acquire: () => rejection(client.acquire(key, { deadline: performance.now() + waitMs })),
    },
    // The trace names the key that timed out, although "a" is the first of the set.
    { outcome: 'timeout', acquire: () => rejection(client.acquireAll([key, 'a'], { waitMs })) },

    // The reason of an abort can be any value, even the error of another lock.
    { outcome: 'cancelled', acquire: () => abortWith(null) },
    {
      outcome: 'cancelled',
      acquire: () => abortWith(Object.assign(new LockLost(), { key: 'another' })),
    },
    { outcome: 'cancelled', acquire: () => interrupt(closing, () => closing.close()) },

    // The server refuses a permit for a key that is held as a lock.
    { outcome: 'failed', acquire: () => rejection(client.acquire(key, { limit: 2 })) },
    { outcome: 'failed', acquire: () => rejection(unreachable.acquire(key)) },
  ]

  // Each case has exactly one trace and one record, and they agree.
  const summarize = (entries) =>
    entries.map((entry) => ({ key: entry.key, outcome: entry.outcome }))
  for (const { outcome, acquire } of cases) {
    await acquire()
    await eventually(() => records.length > 0)
    assert.deepEqual(summarize(ended), [{ key, outcome }], String(acquire))
    assert.deepEqual(summarize(records), [{ key, outcome }], String(acquire))

    ended.length = 0
    records.length = 0
  }

  // These fail before they have a record.
  await rejection(closing.acquire(key))
  await rejection(client.acquire(key, { signal: AbortSignal.abort() }))
  assert.deepEqual(
    ended.map(({ outcome }) => outcome),
    ['cancelled', 'cancelled'],
  )
  await held.release()
})

test("the trace starts in the caller's context, and does not enclose the body", async (t) => {
  const client = newClient(t, server)
  const storage = new AsyncLocalStorage()
  const events = []
  channel.start.bindStore(storage, () => `acquire in ${storage.getStore()}`)
  t.after(() => channel.start.unbindStore(storage))
  subscribe(t, { asyncEnd: () => events.push(storage.getStore()) })

  const body = () => events.push(`body in ${storage.getStore()}`)
  await storage.run('request', () => client.withLock(newKey(), body))
  assert.deepEqual(events, ['acquire in request', 'body in request'])
})

test('a subscriber to any one event enables tracing', async (t) => {
  const client = newClient(t, server)
  for (const event of ['start', 'end', 'asyncStart', 'asyncEnd', 'error']) {
    const subscribers = { [event]: t.mock.fn() }
    channel.subscribe(subscribers)
    await rejection(client.acquire('key', { signal: AbortSignal.abort() }))
    channel.unsubscribe(subscribers)
    assert.equal(subscribers[event].mock.callCount(), 1, event)
  }
})

test('tracing does not change errors', async (t) => {
  const client = newClient(t, server)
  const calls = [
    () => client.acquire(1),
    () => client.acquire(''),
    () => client.acquireAll([]),
    () => client.tryAcquire('key', null),
    () => client.acquire('key', { signal: 1 }),
  ]

  // Invalid calls fail in the same way with and without a subscriber.
  const errors = () => Promise.all(calls.map((call) => rejection(call())))
  const untraced = await errors()
  const ended = collectTraces(t)
  assert.deepEqual(await errors(), untraced)

  // A traced call that times out still has its caller in the stack.
  async function callerFunction(key) {
    await client.acquire(key, { waitMs: 1 })
  }
  const heldKey = newKey()
  const error = await client.withLock(heldKey, () => rejection(callerFunction(heldKey)))
  assert.match(error.stack, /at async callerFunction/)
  assert.ok(ended.at(-1).error instanceof WaitTimeout)
})

test('a subscriber that throws neither fails the acquire nor leaks the lock', async () => {
  const source = `
    import { tracingChannel } from 'node:diagnostics_channel'
    import { Client } from '../index.js'

    const fail = (message) => () => {
      throw new Error(message)
    }
    process.on('uncaughtException', (error) => console.log(error.message))
    tracingChannel('fairlock:acquire').subscribe({ start: fail('start'), asyncEnd: fail('end') })

    const client = new Client()
    const held = await client.withLock('throws', (lock) => lock.held)
    console.log(held, await client.locked('throws'))
  `
  const { output, code } = await runScript(source, { env: { FAIRLOCK_SERVERS: server.address } })
  assert.deepEqual([output, code], ['start\nend\ntrue false\n', 0])
})

test('the records of locks keep up with a busy client', async (t) => {
  const client = newClient(t, server)
  const records = collectRecords(t)

  // Each round has two records, so these cause twice as many as the addon can buffer.
  const workers = 50
  const rounds = MAX_LOCK_RECORDS / workers
  async function work(key) {
    for (let round = 0; round < rounds; round++) await client.withLock(key, () => {})
  }

  await Promise.all(Array.from({ length: workers }, () => work(newKey())))
  await client.close()

  // One record for each acquire, and one for each release.
  assert.equal(records.length, 2 * workers * rounds)
})

test('a burst of records is kept, and a larger one causes a warning', async () => {
  // Detaching a key causes one record, so only the larger burst overflows the buffer.
  const smallBurst = 1_000
  const largeBurst = MAX_LOCK_RECORDS + smallBurst
  // This only ends a hung script. The locks must not expire before it.
  const timeoutMs = 300_000

  const source = `
    import { subscribe } from 'node:diagnostics_channel'
    import { Client } from '../index.js'

    let records = 0
    subscribe('fairlock:locks', () => records++)
    process.removeAllListeners('warning')
    process.on('warning', ({ code }) => console.log(code))

    let lastKey = 0
    function newKey() {
      lastKey++
      return 'burst-' + lastKey
    }

    // A set takes a round trip for each key, so acquire many small ones at once.
    const keysPerSet = 20
    const concurrentSets = ${smallBurst} / keysPerSet
    function acquireSet(client) {
      const keys = Array.from({ length: keysPerSet }, newKey)
      return client.acquireAll(keys, { leaseMs: ${2 * timeoutMs} })
    }

    async function causeBurst(keyCount) {
      const client = new Client()
      const sets = []
      while (sets.length * keysPerSet < keyCount) {
        const acquires = Array.from({ length: concurrentSets }, () => acquireSet(client))
        sets.push(...(await Promise.all(acquires)))
      }

      // These records all arise before the event loop can publish one.
      for (const set of sets) set.detach()
      await client.close()
    }

    await causeBurst(${smallBurst})
    console.log(records)
    await causeBurst(${largeBurst})
  `

  // Each key of the small burst has two records: one of its acquire, and one of its detach.
  const env = { FAIRLOCK_SERVERS: server.address }
  const { output } = await runScript(source, { env, timeoutMs })
  assert.equal(output, `${2 * smallBurst}\nFAIRLOCK_LOG_DROPPED\n`)
})

test('fairlock:locks reports the acquires that start while it has a subscriber', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const records = []

  // Neither this acquire nor its detach has a record, because it precedes the subscription.
  const early = await client.acquire(key)
  subscribeDuring(t, 'fairlock:locks', (record) => {
    if (record.key === key) records.push(record)
  })

  // Make a failed attempt, and hold an attached lock for a known time.
  await client.tryAcquire(key)
  const token = early.detach()
  const attached = await client.attach(key, token)
  const minHeldMs = 50
  await sleep(minHeldMs + 10) // A timer may fire slightly early.
  await attached.release()

  // Run a scope and a campaign.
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

  // The first release is that of the attached lock.
  const [attempt] = records
  const release = records.find(({ event }) => event === 'release')
  assert.deepEqual([attempt.token, release.token], [undefined, attached.token])
  // The upper bound detects a duration in microseconds.
  assert.ok(release.durationMs >= minHeldMs && release.durationMs < 1_000 * minHeldMs)

  // JSON has no bigint, so the token is serialized as a string.
  const serialized = JSON.parse(JSON.stringify(release))
  assert.equal(serialized.token, String(attached.token))
})
