// Cancellation with AbortSignal at each stage of a call.

import assert from 'node:assert/strict'
import { getEventListeners } from 'node:events'
import test from 'node:test'
import {
  block,
  eventually,
  mockServer,
  newClient,
  newKey,
  rejection,
  SHORT_LEASE_MS,
  startServer,
  waitForWaiters,
} from './helpers.mjs'

/** For a call that cannot complete. The exact length does not matter. */
const SHORT_TIMEOUT_MS = 30

const server = await startServer()
const listeners = (signal) => getEventListeners(signal, 'abort').length

/** Busy-waits, which is precise enough for a fraction of a millisecond. */
function spin(ms) {
  const deadline = performance.now() + ms
  while (performance.now() < deadline) continue
}

test('an aborted signal sends nothing', async (t) => {
  // The mock answers the calls for the key "probe", and records every other request.
  const unexpected = []
  let token = 77 // Arbitrary.
  const mock = await mockServer(t, (fields, reply) => {
    const [opcode, key] = fields
    if (key !== 'probe') {
      unexpected.push(fields)
    } else if (opcode === 'A') {
      token++
      reply(`A probe ${token}`)
    } else if (opcode === 'R') {
      reply('R probe ok')
    }
  })
  const client = newClient(t, mock)
  const roundTrip = () => client.withLock('probe', () => {})

  // Connect first, so that a request would be sent at once.
  await roundTrip()

  const reason = new Error('cancelled')
  const signal = AbortSignal.abort(reason)

  for (const call of [
    () => client.acquire('k', { signal }),
    () => client.tryAcquire('k', { signal }),
    () => client.withLock('k', { signal }, () => {}),
    () => client.inspect('k', { signal }),
    () => client.status({ signal }),
  ]) {
    assert.equal(await rejection(call()), reason)
  }

  // Give any request time to arrive.
  await roundTrip()
  assert.deepEqual(unexpected, [])
  assert.equal(listeners(signal), 0)
})

test('abort while waiting leaves the queue', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const controller = new AbortController()
  const waiting = rejection(client.acquire(key, { signal: controller.signal }))
  await waitForWaiters(client, key, 1)
  assert.equal(listeners(controller.signal), 1)

  controller.abort()
  const error = await waiting
  assert.equal(error, controller.signal.reason)
  assert.equal(error.name, 'AbortError')
  assert.equal(listeners(controller.signal), 0)

  await waitForWaiters(client, key, 0)
  assert.equal(await lock.release(), true)
  assert.equal((await client.inspect(key)).held, false)
})

test('accepts a polyfilled signal', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  // This signal has no `reason`, so the client supplies an AbortError.
  class Signal extends EventTarget {
    aborted = false
  }
  const signal = new Signal()
  const waiting = rejection(client.acquire(key, { signal }))
  await waitForWaiters(client, key, 1)

  signal.aborted = true
  signal.dispatchEvent(new Event('abort'))
  assert.equal((await waiting).name, 'AbortError')
  assert.equal((await rejection(client.status({ signal }))).name, 'AbortError')

  assert.equal(await lock.release(), true)
})

test('rejects with any abort reason', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  for (const reason of ['text', 7, null, false]) {
    const controller = new AbortController()
    const waiting = rejection(client.acquire(key, { signal: controller.signal }))
    await waitForWaiters(client, key, 1)

    controller.abort(reason)
    assert.equal(await waiting, reason)
    await waitForWaiters(client, key, 0)
  }

  await lock.release()
})

test('a timeout inside AbortSignal.any rejects with its reason', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const timeout = AbortSignal.timeout(SHORT_TIMEOUT_MS)
  const signal = AbortSignal.any([timeout, new AbortController().signal])

  const error = await rejection(client.acquire(key, { signal }))
  assert.equal(error.name, 'TimeoutError')
  assert.equal(error, timeout.reason)
  await waitForWaiters(client, key, 0)
  await lock.release()
})

test('abort immediately after the call leaks no lock', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  // The key is free, so the server may grant a request before it receives the cancellation. The
  // number of rounds is arbitrary.
  const rounds = 20
  for (let round = 0; round < rounds; round++) {
    const controller = new AbortController()
    const call = rejection(client.acquire(key, { signal: controller.signal }))
    controller.abort('cancelled')
    assert.equal(await call, 'cancelled')
  }

  await eventually(async () => (await client.inspect(key)).held === false)
})

test('abort racing with the grant leaks no lock', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  // Shorter than the default lease, so that a grant that leaked in an earlier round fails the test.
  const waitMs = 20_000

  // The rounds vary whether the grant arrives before, with or after the abort. They cover every
  // combination of a delay and a schedule about three times.
  const rounds = 100
  const delaysMs = [0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9]
  const schedules = [
    (abort) => setImmediate(abort),
    (abort, released) => released.then(abort),
    (abort) => abort(),
  ]

  for (let round = 0; round < rounds; round++) {
    const lock = await client.acquire(key, { waitMs })

    // The waiter must either get the lock or reject with the abort reason.
    const controller = new AbortController()
    const waiter = client.acquire(key, { signal: controller.signal }).then(
      (granted) => granted.release(),
      (error) => assert.equal(error, controller.signal.reason),
    )

    const released = lock.release()
    spin(delaysMs[round % delaysMs.length])
    const schedule = schedules[round % schedules.length]
    schedule(() => controller.abort(), released)

    await Promise.all([waiter, released])
    assert.equal(listeners(controller.signal), 0)
  }

  await eventually(async () => !(await client.locked(key)))
  assert.equal((await client.inspect(key)).waiters, 0)
})

test('abort after the grant has no effect', async (t) => {
  const client = newClient(t, server)
  const controller = new AbortController()
  const lock = await client.acquire(newKey(), { signal: controller.signal })
  assert.equal(listeners(controller.signal), 0)

  controller.abort()
  await lock.renew() // This would reject if the abort had ended the grant.
  assert.equal(lock.held, true)
  assert.equal(lock.lostSignal.aborted, false)
  assert.equal(await lock.release(), true)
})

test('a loss aborts an acquire that is granted in the same batch', async (t) => {
  const client = newClient(t, server)
  const outer = await client.acquire(newKey(), { leaseMs: SHORT_LEASE_MS })
  const key = newKey()
  // The long lease does not expire during the test, so only an undone grant frees the key.
  const inner = rejection(client.acquire(key, { signal: outer.lostSignal, leaseMs: 600_000 }))

  // Block the event loop until the grant and the loss are both queued. `held` turns false without
  // the event loop, and an arbitrary margin then lets the addon queue the loss.
  const pollMs = 10
  const marginMs = 100
  while (outer.held) block(pollMs)
  block(marginMs)

  assert.equal(await inner, outer.lostSignal.reason)
  await eventually(async () => !(await client.locked(key)))
})

test('mass abort leaves no waiters', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const waiters = 300
  const controllers = Array.from({ length: waiters }, () => new AbortController())
  const calls = controllers.map(({ signal }) => rejection(client.acquire(key, { signal })))
  await waitForWaiters(client, key, waiters)

  for (const controller of controllers) controller.abort()
  const reasons = await Promise.all(calls)
  for (const [index, { signal }] of controllers.entries()) {
    assert.equal(reasons[index], signal.reason)
  }
  await waitForWaiters(client, key, 0)

  assert.equal(await lock.release(), true)
  const state = await client.inspect(key)
  assert.equal(state.held, false)
  assert.equal(state.waiters, 0)
})

test('a shared signal causes no leak warning', async (t) => {
  const client = newClient(t, server)
  const warnings = []
  const onWarning = (warning) => warnings.push(warning)
  process.on('warning', onWarning)
  t.after(() => process.off('warning', onWarning))

  const key = newKey()
  const lock = await client.acquire(key)
  const controller = new AbortController()

  // Node.js warns if a signal has more than 10 listeners, so there are far more calls than that.
  const callCount = 50
  const calls = Array.from({ length: callCount }, () =>
    rejection(client.acquire(key, { signal: controller.signal })),
  )
  await waitForWaiters(client, key, calls.length)

  controller.abort('shutdown')
  assert.deepEqual(await Promise.all(calls), Array(calls.length).fill('shutdown'))
  await waitForWaiters(client, key, 0)
  await lock.release()

  assert.deepEqual(warnings, [])
  assert.equal(listeners(controller.signal), 0)
})

test('renewals and queries can be aborted', async (t) => {
  // This server replies only to acquires (A), with an arbitrary token, and to releases (R).
  const silent = await mockServer(t, ([opcode, key], reply) => {
    if (opcode === 'A') reply(`A ${key} 77`)
    if (opcode === 'R') reply(`R ${key} ok`)
  })
  const client = newClient(t, silent)
  const lock = await client.acquire('k')

  for (const call of [
    (signal) => lock.renew({ signal }),
    (signal) => client.inspect('k', { signal }),
    (signal) => client.locks({ signal }),
  ]) {
    const error = await rejection(call(AbortSignal.timeout(SHORT_TIMEOUT_MS)))
    assert.equal(error.name, 'TimeoutError')
  }

  assert.equal(await lock.release(), true)
})
