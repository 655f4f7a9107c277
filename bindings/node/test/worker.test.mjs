// Worker threads, including termination at any point.

import assert from 'node:assert/strict'
import { once } from 'node:events'
import { readdirSync } from 'node:fs'
import test from 'node:test'
import { Worker } from 'node:worker_threads'
import { eventually, newClient, newKey, packageDir, startServer, waiterCount } from './helpers.mjs'

const server = await startServer()
const rounds = Number(process.env.FAIRLOCK_TEST_WORKERS ?? 100)

/** Runs `code` in a worker, as the body of an async function that can use `client`. */
function startWorker(code, workerData = {}) {
  const worker = new Worker(
    `
    const { parentPort, workerData } = require('node:worker_threads')
    const { Client } = require(${JSON.stringify(packageDir)})
    const client = new Client(${JSON.stringify(server.address)})
    ;(async () => { ${code} })()`,
    { eval: true, workerData },
  )
  worker.on('error', (error) => {
    throw error
  })
  return worker
}

test('a client reads the process.env of its worker', async () => {
  const worker = startWorker(`
    process.env.FAIRLOCK_SERVERS = 'worker.example:1'
    parentPort.postMessage(new Client().toJSON().servers)`)
  assert.deepEqual(await once(worker, 'message'), [['worker.example:1']])
})

test('only the resource of napi-rs looks like an open handle to jest', async () => {
  const worker = new Worker(
    `
    const types = []
    const init = (id, type, trigger, resource) => resource.hasRef || types.push(type)
    const hook = require('node:async_hooks').createHook({ init }).enable()
    new (require(${JSON.stringify(packageDir)}).Client)(${JSON.stringify(server.address)})
    hook.disable()
    require('node:worker_threads').parentPort.postMessage(types)`,
    { eval: true },
  )
  const [types] = await once(worker, 'message')
  const reported = types.filter((type) => !['CustomGC', 'PROMISE', 'TickObject'].includes(type))
  assert.deepEqual(reported, ['napi_rs_threadsafe_function'])
})

test('workers exclude each other', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const counter = new Int32Array(new SharedArrayBuffer(8))
  const workers = Array.from({ length: 4 }, () =>
    startWorker(
      `
    for (let round = 0; round < 50; round++) await client.withLock(workerData.key, async () => {
      if (Atomics.add(workerData.counter, 1, 1) !== 0) throw new Error('mutual exclusion violated')
      await new Promise(setImmediate)
      workerData.counter[0]++
      Atomics.sub(workerData.counter, 1, 1)
    })`,
      { key, counter },
    ),
  )
  const exits = workers.map((worker) => once(worker, 'exit'))
  for (let round = 0; round < 50; round++)
    await client.withLock(key, () => {
      counter[0]++
    })
  for (const [code] of await Promise.all(exits)) assert.equal(code, 0)
  assert.equal(counter[0], 250)
})

test('the end of a worker releases no lock', async (t) => {
  const client = newClient(t, server)
  for (const ending of ['', 'process.exit()']) {
    const [key, held] = [newKey(), new Int32Array(new SharedArrayBuffer(4))]
    const code = `const lock = await client.acquire(workerData.key)
      process.on('exit', () => (workerData.held[0] = lock.held)); ${ending}`
    await once(startWorker(code, { key, held }), 'exit')
    assert.deepEqual([held[0], await client.locked(key)], [1, true], ending)
  }
})

test('the end of a worker stops renewal and closes its connections', async (t) => {
  const client = newClient(t, server)
  for (const options of [{ leaseMs: 3_000, keepAlive: true }, { releaseAfterDisconnectMs: 100 }]) {
    const key = newKey()
    const code = `globalThis.lock = await client.acquire(workerData.key, workerData.options)
      lock.lostSignal`
    assert.deepEqual(await once(startWorker(code, { key, options }), 'exit'), [0])
    await eventually(async () => !(await client.locked(key)))
  }
})

test('termination cancels a pending acquire', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)
  const worker = startWorker(
    `parentPort.postMessage('waiting'); await client.acquire(workerData.key)`,
    { key },
  )
  await once(worker, 'message')
  await eventually(async () => (await waiterCount(client, key)) === 1)

  await worker.terminate()
  await eventually(async () => (await waiterCount(client, key)) === 0)
  assert.equal(await lock.release(), true)
  assert.equal((await client.inspect(key)).held, false)
})

test('termination undoes a grant that a blocked worker never received', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const code = `client.acquire(workerData.key, { minHoldMs: 60_000 }); for (;;);`
  const worker = startWorker(code, { key })
  await eventually(() => client.locked(key))

  await worker.terminate()
  await eventually(async () => !(await client.locked(key)))
})

test('workers leak no file descriptors', async () => {
  const openFiles = () => readdirSync('/proc/self/fd').length
  const runWorker = () =>
    once(
      startWorker('await client.acquire(workerData.key, { keepAlive: true })', {
        key: newKey(),
      }),
      'exit',
    )
  for (let round = 0; round < 3; round++) await runWorker()
  const before = openFiles()
  for (let round = 0; round < 10; round++) await runWorker()
  await eventually(() => openFiles() < before + 5)
})

test(`${rounds} workers exit at different stages`, async (t) => {
  const client = newClient(t, server)
  const hot = newKey()
  const scripts = [
    `await client.withLock(workerData.key, () => {})`,
    `globalThis.lock = await client.acquire(workerData.key); lock.lostSignal`,
    `client.acquire(workerData.hot); parentPort.postMessage('terminate me')`,
    `client.acquire(workerData.key); process.exit()`,
    `client.close()`,
    `const controller = new AbortController()
    client.acquire(workerData.hot, { signal: controller.signal }).catch(() => {})
    setImmediate(() => controller.abort())`,
  ]

  await client.withLock(hot, { keepAlive: true }, async () => {
    let next = 0
    await Promise.all(
      Array.from({ length: 4 }, async () => {
        while (next < rounds) {
          const index = next++ % scripts.length
          const worker = startWorker(scripts[index], { key: newKey(), hot })
          const exit = once(worker, 'exit')
          worker.once('message', () => worker.terminate())
          await exit
        }
      }),
    )
    await eventually(async () => (await waiterCount(client, hot)) === 0)
  })
  assert.equal((await client.status()).waiting, 0)
})

test('termination under load leaves no lock that is renewed', async (t) => {
  const client = newClient(t, server)
  const prefix = `${newKey()}/`
  const source = `
    const options = { leaseMs: 5_000, keepAlive: true }
    const loop = async (key) => { for (;;) await client.withLock(key, options, (lock) => lock.lostSignal) }
    await client.status()
    for (let index = 0; index < 64; index++) loop(workerData.prefix + index)
    setTimeout(() => parentPort.postMessage('busy'), 10)`

  for (let round = 0; round < 20; round++) {
    const worker = startWorker(source, { prefix: `${prefix}${round}/` })
    await once(worker, 'message')
    await worker.terminate()
  }
  await eventually(async () => (await client.locks({ prefix })).locks.length === 0)
})
