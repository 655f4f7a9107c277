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
  sleep,
  startServer,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
const listeners = (signal) => getEventListeners(signal, 'abort').length

test('an aborted signal sends nothing', async (t) => {
  const mock = await mockServer(t, () => {})
  const client = newClient(t, mock)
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

  await sleep(50)
  // The server received only hellos and pings.
  assert.deepEqual(
    mock.lines.filter((line) => !/^[HP] ?/.test(line)),
    [],
  )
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

  // Node 20 can collect a timeout signal that only `any` refers to.
  const timeout = AbortSignal.timeout(30)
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

  for (let round = 0; round < 20; round++) {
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
  const rounds = 100
  const outcomes = { lock: 0, reason: 0 }
  for (let round = 0; round < rounds; round++) {
    // The wait is shorter than the default lease, so a grant that leaked earlier fails the test.
    const lock = await client.acquire(key, { waitMs: 20_000 })
    const controller = new AbortController()
    const next = client.acquire(key, { signal: controller.signal }).then(
      async (lock) => {
        outcomes.lock++
        await lock.release()
      },
      (error) => {
        assert.equal(error, controller.signal.reason)
        outcomes.reason++
      },
    )

    const released = lock.release()
    // Vary whether the grant arrives before, with or after the abort. The spin takes up to 0.9 ms.
    const deadline = performance.now() + (round % 10) / 10
    while (performance.now() < deadline) continue
    if (round % 3 === 0) setImmediate(() => controller.abort())
    else if (round % 3 === 1) released.then(() => controller.abort())
    else controller.abort()

    await Promise.all([next, released])
    assert.equal(listeners(controller.signal), 0)
  }

  assert.equal(outcomes.lock + outcomes.reason, rounds)
  const state = await eventually(async () => {
    const state = await client.inspect(key)
    return !state.held && state
  })
  assert.equal(state.waiters, 0)
})

test('abort after the grant has no effect', async (t) => {
  const client = newClient(t, server)
  const controller = new AbortController()
  const lock = await client.acquire(newKey(), { signal: controller.signal })
  assert.equal(listeners(controller.signal), 0)

  controller.abort()
  await sleep(20)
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

  // Block the event loop until the grant and the loss are both queued.
  while (outer.held) block(10)
  block(100)

  assert.equal(await inner, outer.lostSignal.reason)
  await eventually(async () => !(await client.locked(key)))
})

test('mass abort leaves no waiters', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)
  const controllers = Array.from({ length: 300 }, () => new AbortController())
  const calls = controllers.map(({ signal }) => rejection(client.acquire(key, { signal })))
  await waitForWaiters(client, key, controllers.length)

  for (const controller of controllers) controller.abort()
  const reasons = await Promise.all(calls)
  for (const [index, { signal }] of controllers.entries())
    assert.equal(reasons[index], signal.reason)
  await waitForWaiters(client, key, 0)

  assert.equal(await lock.release(), true)
  const state = await client.inspect(key)
  assert.deepEqual([state.held, state.waiters], [false, 0])
})

test('a shared signal causes no leak warning', async (t) => {
  const client = newClient(t, server)
  const warnings = []
  const onWarning = (warning) => warnings.push(warning)
  process.on('warning', onWarning)

  const key = newKey()
  const lock = await client.acquire(key)
  const controller = new AbortController()
  // Node.js warns if a signal has more than 10 listeners.
  const calls = Array.from({ length: 50 }, () =>
    rejection(client.acquire(key, { signal: controller.signal })),
  )
  await waitForWaiters(client, key, calls.length)

  controller.abort('shutdown')
  assert.deepEqual(await Promise.all(calls), Array(calls.length).fill('shutdown'))
  await waitForWaiters(client, key, 0)
  await lock.release()

  process.off('warning', onWarning)
  assert.deepEqual(warnings, [])
  assert.equal(listeners(controller.signal), 0)
})

test('renewals and queries can be aborted', async (t) => {
  // This server replies only to acquires and releases.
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
    assert.equal((await rejection(call(AbortSignal.timeout(20)))).name, 'TimeoutError')
  }
  assert.equal(await lock.release(), true)
})
