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
  startServer,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
const rounds = Number(process.env.FAIRLOCK_TEST_WORKERS ?? 100)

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
  const counter = new Int32Array(new SharedArrayBuffer(4))
  const holders = new Int32Array(new SharedArrayBuffer(4))

  // Each worker checks that it is the only holder, and yields while it holds the lock.
  const code = `
    const { key, counter, holders } = workerData
    for (let round = 0; round < ${increments}; round++) {
      await client.withLock(key, async () => {
        if (Atomics.add(holders, 0, 1) !== 0) throw new Error('mutual exclusion violated')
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
    const held = new Int32Array(new SharedArrayBuffer(4))
    const code = `
      const lock = await client.acquire(workerData.key)
      process.on('exit', () => {
        workerData.held[0] = lock.held
      })
      ${ending}
    `

    await once(startWorker(code, { key, held }), 'exit')
    assert.equal(held[0], 1, `held at exit: ${ending}`)
    assert.equal(await client.locked(key), true, ending)
  }
})

test('the end of a worker stops renewal and closes its connections', async (t) => {
  const client = newClient(t, server)
  // The first lock expires without renewal. The second is released when its connection closes.
  for (const options of [{ leaseMs: 3_000, keepAlive: true }, { releaseAfterDisconnectMs: 100 }]) {
    const key = newKey()
    const code = `
      globalThis.lock = await client.acquire(workerData.key, workerData.options)
      lock.lostSignal // The getter starts to watch for a loss, which must not prevent exit.
    `
    assert.deepEqual(await once(startWorker(code, { key, options }), 'exit'), [0])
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
  for (let round = 0; round < 3; round++) await runWorker()
  const before = openFiles()

  // A leak of one descriptor for each worker would exceed the tolerance.
  const workers = 10
  for (let round = 0; round < workers; round++) await runWorker()
  await eventually(() => openFiles() < before + workers / 2)
})

test(`${rounds} workers exit at different stages`, async (t) => {
  const client = newClient(t, server)
  const hot = newKey()
  const scripts = [
    `await client.withLock(workerData.key, () => {})`,
    `globalThis.lock = await client.acquire(workerData.key)
    lock.lostSignal`,
    `client.acquire(workerData.hot)
    parentPort.postMessage('terminate me')`,
    `client.acquire(workerData.key)
    process.exit()`,
    `client.close()`,
    `const controller = new AbortController()
    client.acquire(workerData.hot, { signal: controller.signal }).catch(() => {})
    setImmediate(() => controller.abort())`,
  ]

  let started = 0
  async function runWorkers() {
    while (started < rounds) {
      const script = scripts[started % scripts.length]
      started++
      const worker = startWorker(script, { key: newKey(), hot })
      const exit = once(worker, 'exit')
      worker.once('message', () => worker.terminate())
      await exit
    }
  }

  await client.withLock(hot, { keepAlive: true }, async () => {
    await Promise.all(Array.from({ length: 4 }, runWorkers))
    await waitForWaiters(client, hot, 0)
  })
  assert.equal((await client.status()).waiting, 0)
})

test('termination under load leaves no lock that is renewed', async (t) => {
  const client = newClient(t, server)
  const prefix = `${newKey()}/`
  const source = `
    const options = { leaseMs: 5_000, keepAlive: true }
    async function loop(key) {
      for (;;) await client.withLock(key, options, (lock) => lock.lostSignal)
    }

    await client.status()
    for (let index = 0; index < 64; index++) loop(workerData.prefix + index)
    setTimeout(() => parentPort.postMessage('busy'), 10)
  `

  for (let round = 0; round < 20; round++) {
    const worker = startWorker(source, { prefix: `${prefix}${round}/` })
    await once(worker, 'message')
    await worker.terminate()
  }
  await eventually(async () => (await client.locks({ prefix })).locks.length === 0)
})
