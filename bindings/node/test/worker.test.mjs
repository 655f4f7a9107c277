// Worker threads, including termination at any point.

import assert from 'node:assert/strict'
import { once } from 'node:events'
import { readdirSync } from 'node:fs'
import test from 'node:test'
import { Worker } from 'node:worker_threads'
import {
  eventually,
  newClient,
  newKey,
  packageDir,
  RENEWED_LEASE_MS,
  startServer,
  TIMEOUT_MS,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
const exitingWorkers = Number(process.env.FAIRLOCK_TEST_WORKERS ?? 100)

/** Returns an array of one integer that all threads share. */
const sharedInteger = () => new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT))

/** Runs `code` in a worker, as the body of an async function that can use `client`. */
function startWorker(code, workerData = {}) {
  const source = `
    const { parentPort, workerData } = require('node:worker_threads')
    const { Client } = require(${JSON.stringify(packageDir)})

    const client = new Client(${JSON.stringify(server.address)})
    async function main() {
      ${code}
    }
    main()
  `
  const worker = new Worker(source, { eval: true, workerData })
  // An error in a worker fails the running test.
  worker.on('error', (error) => {
    throw error
  })
  return worker
}

test('a client reads the process.env of its worker', async () => {
  const worker = startWorker(`
    process.env.FAIRLOCK_SERVERS = 'worker.example:1'
    parentPort.postMessage(new Client().toJSON().servers)
  `)
  assert.deepEqual(await once(worker, 'message'), [['worker.example:1']])
})

test('only the resource of napi-rs looks like an open handle to jest', async () => {
  // Jest can report an async resource that has no `hasRef`. A worker loads the package afresh, so
  // its hook sees all resources that the package creates.
  const source = `
    const { createHook } = require('node:async_hooks')
    const { parentPort } = require('node:worker_threads')

    const types = []
    function init(id, type, trigger, resource) {
      if (!resource.hasRef) types.push(type)
    }

    const hook = createHook({ init }).enable()
    const { Client } = require(${JSON.stringify(packageDir)})
    new Client(${JSON.stringify(server.address)})
    hook.disable()
    parentPort.postMessage(types)
  `
  const worker = new Worker(source, { eval: true })

  // Promises and ticks are short-lived, and napi-rs creates `CustomGC` for every addon.
  const [types] = await once(worker, 'message')
  const reported = types.filter((type) => !['CustomGC', 'PROMISE', 'TickObject'].includes(type))
  assert.deepEqual(reported, ['napi_rs_threadsafe_function'])
})

test('workers exclude each other', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const workerCount = 4
  const increments = 50
  const counter = sharedInteger()
  const holders = sharedInteger()

  // Each worker checks that it is the only holder, and yields while it holds the lock.
  const code = `
    const { key, counter, holders } = workerData
    for (let round = 0; round < ${increments}; round++) {
      await client.withLock(key, async () => {
        const otherHolders = Atomics.add(holders, 0, 1)
        if (otherHolders !== 0) throw new Error('mutual exclusion violated')
        await new Promise(setImmediate)
        counter[0]++
        Atomics.sub(holders, 0, 1)
      })
    }
  `
  const workers = Array.from({ length: workerCount }, () =>
    startWorker(code, { key, counter, holders }),
  )
  const exits = workers.map((worker) => once(worker, 'exit'))

  // The main thread competes too.
  for (let round = 0; round < increments; round++) {
    await client.withLock(key, () => {
      assert.equal(Atomics.load(holders, 0), 0, 'mutual exclusion violated')
      counter[0]++
    })
  }

  for (const [exitCode] of await Promise.all(exits)) assert.equal(exitCode, 0)
  assert.equal(counter[0], (workerCount + 1) * increments)
})

test('the end of a worker releases no lock', async (t) => {
  const client = newClient(t, server)
  for (const ending of ['', 'process.exit()']) {
    const key = newKey()
    // The worker reports through shared memory whether the lock is held during its exit.
    const held = sharedInteger()
    const code = `
      const lock = await client.acquire(workerData.key)
      process.on('exit', () => {
        workerData.held[0] = Number(lock.held)
      })
      ${ending}
    `

    const worker = startWorker(code, { key, held })
    await once(worker, 'exit')

    assert.equal(held[0], 1, `held at exit: ${ending}`)
    assert.equal(await client.locked(key), true, ending)
  }
})

test('the end of a worker stops renewal and closes its connections', async (t) => {
  const client = newClient(t, server)
  for (const options of [
    // This lock expires once its renewal stops.
    { leaseMs: RENEWED_LEASE_MS, keepAlive: true },
    // This one has the default lease, which outlasts the wait below. Only a disconnect ends it.
    { releaseAfterDisconnectMs: 100 },
  ]) {
    const key = newKey()
    const code = `
      globalThis.lock = await client.acquire(workerData.key, workerData.options)
      lock.lostSignal // The getter starts to watch for a loss, which must not prevent exit.
    `

    const worker = startWorker(code, { key, options })
    const [exitCode] = await once(worker, 'exit')
    assert.equal(exitCode, 0)

    await eventually(async () => !(await client.locked(key)))
  }
})

test('termination cancels a pending acquire', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)
  const code = `
    parentPort.postMessage('waiting')
    await client.acquire(workerData.key)
  `
  const worker = startWorker(code, { key })
  await once(worker, 'message')
  await waitForWaiters(client, key, 1)

  await worker.terminate()
  await waitForWaiters(client, key, 0)
  assert.equal(await lock.release(), true)
  assert.equal((await client.inspect(key)).held, false)
})

test('termination undoes a grant that a blocked worker never received', async (t) => {
  const client = newClient(t, server)
  const key = newKey()

  // An ordinary release would keep the key held for `minHoldMs`, longer than the test waits.
  const code = `
    client.acquire(workerData.key, { minHoldMs: 60_000 })
    for (;;) {}
  `
  const worker = startWorker(code, { key })
  await eventually(() => client.locked(key))

  await worker.terminate()
  await eventually(async () => !(await client.locked(key)))
})

test('workers leak no file descriptors', async () => {
  const openFiles = () => readdirSync('/proc/self/fd').length
  const code = 'await client.acquire(workerData.key, { keepAlive: true })'
  const runWorker = () => once(startWorker(code, { key: newKey() }), 'exit')

  // The first workers may open descriptors that the process keeps.
  const warmUpWorkers = 3
  for (let round = 0; round < warmUpWorkers; round++) await runWorker()
  const before = openFiles()

  // A leak of one descriptor for each worker would exceed the tolerance.
  const workers = 10
  for (let round = 0; round < workers; round++) await runWorker()
  await eventually(() => openFiles() < before + workers / 2)
})

test(`${exitingWorkers} workers that exit at different stages leave no waiter`, async (t) => {
  const client = newClient(t, server)
  const heldKey = newKey()
  const scripts = [
    // The worker has released its lock.
    `await client.withLock(workerData.key, () => {})`,
    // It holds a lock, and watches for its loss.
    `globalThis.lock = await client.acquire(workerData.key)
    lock.lostSignal`,
    // It is terminated while an acquire is pending.
    `client.acquire(workerData.heldKey)
    parentPort.postMessage('terminate me')`,
    // It exits while a grant may be in flight.
    `client.acquire(workerData.key)
    process.exit()`,
    // It closes a client that it has never used.
    `client.close()`,
    // It aborts a pending acquire.
    `const controller = new AbortController()
    client.acquire(workerData.heldKey, { signal: controller.signal }).catch(() => {})
    setImmediate(() => controller.abort())`,
  ]

  let started = 0
  async function runWorkers() {
    while (started < exitingWorkers) {
      const script = scripts[started % scripts.length]
      started++

      const worker = startWorker(script, { key: newKey(), heldKey })
      const exit = once(worker, 'exit')
      worker.once('message', () => worker.terminate())
      await exit
    }
  }

  // Several workers run at once, so that exits overlap with the calls of other workers.
  const concurrency = 4
  await client.withLock(heldKey, { keepAlive: true }, async () => {
    await Promise.all(Array.from({ length: concurrency }, runWorkers))
    await waitForWaiters(client, heldKey, 0)
  })
  assert.equal((await client.status()).waiting, 0)
})

test('termination under load leaves no lock that is renewed', async (t) => {
  const client = newClient(t, server)
  const prefix = `${newKey()}/`

  // With many loops, a termination finds calls at every stage, and each round is another sample.
  const loops = 64
  const rounds = 20
  // A lock that is no longer renewed expires well within the final wait.
  const leaseMs = TIMEOUT_MS / 4
  const source = `
    const options = { leaseMs: ${leaseMs}, keepAlive: true }
    async function loop(key) {
      for (;;) await client.withLock(key, options, (lock) => lock.lostSignal)
    }

    // Connect first, so that the loops are under way when the timer fires.
    await client.status()
    for (let index = 0; index < ${loops}; index++) loop(workerData.prefix + index)
    setTimeout(() => parentPort.postMessage('busy'), 10)
  `

  for (let round = 0; round < rounds; round++) {
    const worker = startWorker(source, { prefix: `${prefix}${round}/` })
    await once(worker, 'message')
    await worker.terminate()
  }
  await eventually(async () => (await client.locks({ prefix })).locks.length === 0)
})
