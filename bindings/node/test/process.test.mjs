// Process liveness and exit, tested in child processes.

import assert from 'node:assert/strict'
import test from 'node:test'
import {
  eventually,
  newClient,
  newKey,
  runScript,
  SHORT_LEASE_MS,
  sleep,
  startServer,
  waiterCount,
} from './helpers.mjs'

const server = await startServer()
const prelude = `
import { Client, Server } from '../index.mjs'
const client = new Client('${server.address}')
`

const HELD_WARNING = /^FairlockWarning: .* stay held .*\n$/

async function assertCleanExit(code, { output = '', errors = /^$/, ...options } = {}) {
  const result = await runScript(code, options)
  assert.match(result.errors, errors)
  assert.equal(result.signal, null)
  assert.equal(result.code, 0)
  assert.equal(result.output, output)
  return result
}

test('the addon loads lazily', async () => {
  await assertCleanExit(
    `
    import * as fairlock from '../index.mjs'
    import fs from 'node:fs'
    const loaded = () => fs.readFileSync('/proc/self/maps', 'utf8').includes('fairlock.')
    console.log(Object.keys(fairlock).length > 10, loaded(), (fairlock.Server.freeAddress(), loaded()))`,
    { output: 'true false true\n' },
  )
})

test('a failed load causes one error, which names the setting of Next.js', async () => {
  await assertCleanExit(
    `import { Client } from '../index.mjs'
    try { new Client() } catch (error) { console.log(/serverExternalPackages/.test(error.message)) }`,
    { env: { FAIRLOCK_NODE_ADDON: 'missing.node' }, output: 'true\n' },
  )
})

test('an idle client allows exit', async () => {
  await assertCleanExit(`${prelude} await client.withLock('${newKey()}', () => {})`)
  await assertCleanExit(`${prelude}`)
  await assertCleanExit(`import { Client } from '../index.mjs'; new Client('127.0.0.1:1')`)
})

test('a held lock neither prevents exit nor is released by it, and causes a warning', async (t) => {
  const client = newClient(t, server)
  for (const ending of ['', 'process.exit()', 'await client.close()', 'throw new Error()']) {
    const key = newKey()
    const { output, errors, signal } = await runScript(`${prelude}
      const lock = await client.acquire('${key}', { keepAlive: true })
      lock.lostSignal
      process.on('exit', () => console.log(lock.held))
      ${ending}`)
    assert.deepEqual([output, signal, await client.locked(key)], ['true\n', null, true], ending)
    const warnings = errors.match(/FairlockWarning: .* stay held .*/g)
    assert.deepEqual(
      warnings?.map((warning) => warning.endsWith(`"${key}"`)),
      [true],
      errors,
    )
  }
})

test('exit finishes releases and undoes undelivered grants', async (t) => {
  const client = newClient(t, server)
  const prefix = `${newKey()}/`
  await assertCleanExit(`${prelude}
    const locks = await Promise.all([...'abcdefgh'].map((key) => client.acquire('${prefix}' + key)))
    client.acquire('${prefix}undelivered', { minHoldMs: 60_000 })
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 200)
    for (const lock of locks) lock.release()
    process.exit()`)
  assert.deepEqual((await client.locks({ prefix })).locks, [])
})

test('waitLost prevents exit', async () => {
  await assertCleanExit(
    `${prelude} const lock = await client.acquire('${newKey()}')
    setTimeout(() => lock.release(), 100).unref()
    console.log(await lock.waitLost())`,
    { output: 'released\n' },
  )
})

test('log subscribers do not inherit the context of the first client', async () => {
  await assertCleanExit(
    `import { AsyncLocalStorage } from 'node:async_hooks'
    import { subscribe } from 'node:diagnostics_channel'
    import { Client } from '../index.mjs'
    const storage = new AsyncLocalStorage()
    storage.run('request', () => new Client('${server.address}'))
    const timer = setTimeout(() => {}, 20_000)
    const store = new Promise((resolve) => subscribe('fairlock', () => resolve(storage.getStore())))
    console.log(await store.finally(() => clearTimeout(timer)))`,
    { output: 'undefined\n' },
  )
})

test('a loss that is found at exit causes a warning', async () => {
  const { errors } = await runScript(`${prelude} const lock = await client.acquire('${newKey()}')
    await client.forceRelease(lock.key)
    lock[Symbol.asyncDispose]()
    process.exit()`)
  assert.match(errors, /FairlockWarning: lock lost/)
})

test('a node that rejects the login causes a warning', async () => {
  const { errors } = await runScript(`import { createServer } from 'node:net'
    import { Client } from '../index.mjs'
    const node = createServer((socket) => socket.on('error', () => {}).end('E H - auth no\\n'))
    await new Promise((resolve) => node.listen(0, '127.0.0.1', resolve))
    const client = new Client({ servers: '127.0.0.1:' + node.address().port })
    await client.acquire('k').catch(() => {})
    process.exit()`)
  assert.match(errors, /FairlockWarning: cannot connect: .*auth/)
})

test('a campaign that reaches no server causes a warning', async () => {
  const { errors } = await runScript(`import { Client } from '../index.mjs'
    const client = new Client({ servers: '127.0.0.1:1', retryForMs: 100 })
    process.once('warning', () => client.close())
    await client.election('leader').campaign('me').catch(() => {})`)
  assert.match(errors, /FairlockWarning: cannot reach .*127\.0\.0\.1:1/)
})

test('a pending acquire prevents exit', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)
  const running = assertCleanExit(
    `${prelude} client.acquire('${key}').then(async (lock) => { console.log('acquired')
    await lock.release() })`,
    { output: 'acquired\n' },
  )
  await eventually(async () => (await waiterCount(client, key)) === 1)
  await sleep(300)
  assert.equal(await waiterCount(client, key), 1)

  await lock.release()
  await running
})

test('an aborted acquire allows exit', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  await client.withLock(key, { keepAlive: true }, async () => {
    await assertCleanExit(
      `${prelude} client.acquire('${key}', { signal: AbortSignal.timeout(50) }).catch((error) => console.log(error.name))
      setTimeout(() => {}, 100)`,
      { output: 'TimeoutError\n' },
    )
    await eventually(async () => (await waiterCount(client, key)) === 0)
  })
})

test('process.exit is not delayed', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  await client.withLock(key, { keepAlive: true }, async () => {
    await assertCleanExit(
      `${prelude} const server = await Server.start({ listen: '127.0.0.1:0' })
      const lock = await client.acquire('${newKey()}', { keepAlive: true })
      client.acquire('${key}')
      setTimeout(() => process.exit(0), 50)`,
      { errors: HELD_WARNING },
    )
    await eventually(async () => (await waiterCount(client, key)) === 0)
  })
})

test('an uncaught error is reported normally', async () => {
  const result = await runScript(
    `${prelude} await client.acquire('${newKey()}')
    client.acquire('${newKey()}')
    throw new Error('application error')`,
  )
  assert.equal(result.code, 1)
  assert.match(result.errors, /application error/)
})

test('a lost lock causes a warning, but no unhandled rejection', async () => {
  const result = await runScript(`${prelude}
    const lock = await client.acquire('${newKey()}', { leaseMs: ${SHORT_LEASE_MS} })
    const { lostSignal } = lock
    while (!lostSignal.aborted) await new Promise((resolve) => setTimeout(resolve, 5))
    await client.close()`)
  assert.equal(result.code, 0)
  assert.match(result.errors, /FairlockWarning: lock lost: the lease expired/)
})

test('a server prevents exit until stop or unref', async () => {
  await assertCleanExit(
    `import { Server } from '../index.mjs'
    const server = await Server.start({ listen: '127.0.0.1:0' })
    setTimeout(() => { console.log('stopping'); server.stop() }, 200).unref()`,
    { output: 'stopping\n' },
  )
  await assertCleanExit(
    `import { Server } from '../index.mjs'
    const server = await Server.start({ listen: '127.0.0.1:0' })
    server.unref()`,
  )
})

test('short scripts exit cleanly', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  await client.withLock(key, { keepAlive: true }, async () => {
    const scripts = [
      `globalThis.lock = await client.acquire('a')`,
      `client.acquire('${key}'); process.exitCode = 0; setImmediate(() => process.exit())`,
      `await client.acquire('${key}', { waitMs: 20 }).catch(() => {})`,
      `client.acquire('${key}', { signal: AbortSignal.timeout(20) }).catch(() => {})`,
      `client.close(); client.acquire('b').catch(() => {})`,
    ]
    const elapsed = []
    for (let round = 0; round < 15; round++)
      elapsed.push(
        (
          await assertCleanExit(
            `${prelude} ${scripts[round % scripts.length].replace("'a'", `'${newKey()}'`)}`,
            { errors: round % scripts.length === 0 ? HELD_WARNING : /^$/ },
          )
        ).ms,
      )
    t.diagnostic(`slowest of ${elapsed.length}: ${Math.round(Math.max(...elapsed))} ms`)
  })
})

test('child processes inherit no locks', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const result = await runScript(`
    import { fork } from 'node:child_process'
    import { once } from 'node:events'
    import cluster from 'node:cluster'
    ${prelude}
    const lock = await client.acquire('${newKey()}')
    const [code] = await once(fork('./fixtures/try-acquire.mjs', ['${server.address}', '${key}'], { execArgv: [] }), 'exit')
    cluster.setupPrimary({ exec: './fixtures/try-acquire.mjs', execArgv: [], args: ['${server.address}', '${key}'] })
    const [other] = await once(cluster.fork(), 'exit')
    console.log(code, other, lock.held, await lock.release())`)

  assert.equal(result.output, 'locked\nlocked\n0 0 true true\n', result.errors)
  assert.equal(await lock.release(), true)
})

test('GC does not stop a running server', async () => {
  await assertCleanExit(
    `import { setTimeout } from 'node:timers/promises'
    import { Client, Server } from '../index.mjs'
    const start = async () => (await Server.start({ listen: '127.0.0.1:0' })).unref().address
    const address = await start()
    for (let round = 0; round < 3; round++) await setTimeout(10).then(() => gc())
    console.log((await new Client(address).status()).role)`,
    { args: ['--expose-gc'], output: 'active\n' },
  )
})
