// Behaviour that needs a process of its own: loading the addon, the first client, forks, the
// lifetime of a server, and exit.

import assert from 'node:assert/strict'
import test from 'node:test'
import {
  newClient,
  newKey,
  runScript,
  sleep,
  startServer,
  TIMEOUT_MS,
  waiterCount,
  waitForWaiters,
} from './helpers.mjs'

const server = await startServer()
const prelude = `
import { Client, Server } from '../index.js'
const client = new Client('${server.address}')
`

const HELD_WARNING = /^FairlockWarning: .* stay held .*\n$/

/** Runs a script, and checks that it exits by itself with status 0 and the given output. */
async function assertCleanExit(source, { output = '', errors = /^$/, ...options } = {}) {
  const result = await runScript(source, options)
  assert.match(result.errors, errors)
  assert.equal(result.signal, null)
  assert.equal(result.code, 0)
  assert.equal(result.output, output)
  return result
}

test('the addon loads lazily', async () => {
  const source = `
    import * as fairlock from '../index.js'
    import fs from 'node:fs'

    const loaded = () => fs.readFileSync('/proc/self/maps', 'utf8').includes('fairlock.')
    // The import has all the classes, of which there are more than ten, even without the addon.
    const hasExports = Object.keys(fairlock).length > 10
    const loadedByImport = loaded()
    fairlock.Server.freeAddress()
    console.log(hasExports, loadedByImport, loaded())
  `
  await assertCleanExit(source, { output: 'true false true\n' })
})

test('a failed load causes one error, which names the setting of Next.js', async () => {
  const source = `
    import { Client } from '../index.js'

    try {
      new Client()
    } catch (error) {
      console.log(/serverExternalPackages/.test(error.message))
    }
  `
  await assertCleanExit(source, { env: { FAIRLOCK_NODE_ADDON: 'missing.node' }, output: 'true\n' })
})

test('an idle client allows exit', async () => {
  // The client has been used, has never been used, or cannot connect.
  await assertCleanExit(`${prelude} await client.withLock('${newKey()}', () => {})`)
  await assertCleanExit(prelude)
  await assertCleanExit(`import { Client } from '../index.js'; new Client('127.0.0.1:1')`)
})

test('a held lock neither prevents exit nor is released by it, and causes a warning', async (t) => {
  const client = newClient(t, server)
  for (const ending of ['', 'process.exit()', 'await client.close()', 'throw new Error()']) {
    const key = newKey()
    const { output, errors, signal } = await runScript(`${prelude}
      const lock = await client.acquire('${key}', { keepAlive: true })
      lock.lostSignal // The getter starts to watch for a loss, which must not prevent exit.
      process.on('exit', () => console.log(lock.held))
      ${ending}
    `)

    assert.equal(output, 'true\n', ending)
    assert.equal(signal, null, ending)
    assert.equal(await client.locked(key), true, ending)

    // There is exactly one warning, and it names the key.
    const warnings = errors.match(/FairlockWarning: .* stay held .*/g)
    assert.equal(warnings?.length, 1, errors)
    assert.ok(warnings[0].endsWith(`"${key}"`), errors)
  }
})

test('exit finishes releases and undoes undelivered grants', async (t) => {
  const client = newClient(t, server)
  const prefix = `${newKey()}/`
  await assertCleanExit(`${prelude}
    const locks = await Promise.all([...'abcdefgh'].map((key) => client.acquire('${prefix}' + key)))

    // Block the event loop, so that this grant arrives but is not delivered. An ordinary release
    // would keep the key held for minHoldMs, so the key is free only if the grant is undone.
    client.acquire('${prefix}undelivered', { minHoldMs: 60_000 })
    const replyMs = 200
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, replyMs)

    for (const lock of locks) lock.release()
    process.exit()
  `)
  assert.deepEqual((await client.locks({ prefix })).locks, [])
})

test('waitLost prevents exit', async () => {
  // The timer is unreferenced, so only `waitLost` can keep the process alive until the release.
  const source = `${prelude}
    const lock = await client.acquire('${newKey()}')
    setTimeout(() => lock.release(), 100).unref()
    console.log(await lock.waitLost())
  `
  await assertCleanExit(source, { output: 'released\n' })
})

test('log subscribers do not inherit the context of the first client', async () => {
  const source = `
    import { AsyncLocalStorage } from 'node:async_hooks'
    import { subscribe } from 'node:diagnostics_channel'
    import { Client } from '../index.js'

    const storage = new AsyncLocalStorage()
    storage.run('request', () => new Client('${server.address}'))

    // The timer keeps the process alive until the first record arrives.
    const timer = setTimeout(() => {}, ${TIMEOUT_MS})
    const store = new Promise((resolve) => subscribe('fairlock', () => resolve(storage.getStore())))
    console.log(await store.finally(() => clearTimeout(timer)))
  `
  await assertCleanExit(source, { output: 'undefined\n' })
})

test('a pending acquire prevents exit', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)
  const source = `${prelude}
    client.acquire('${key}').then(async (lock) => {
      console.log('acquired')
      await lock.release()
    })
  `

  const running = assertCleanExit(source, { output: 'acquired\n' })
  await waitForWaiters(client, key, 1)

  // Give the script time to exit by mistake, which would remove its request from the queue.
  const timeToExitMs = 300
  await sleep(timeToExitMs)
  assert.equal(await waiterCount(client, key), 1)

  await lock.release()
  await running
})

test('an aborted acquire allows exit', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const source = `${prelude}
    const abortAfterMs = 50
    const signal = AbortSignal.timeout(abortAfterMs)
    client.acquire('${key}', { signal }).catch((error) => console.log(error.name))

    // The signal's own timer does not keep the process alive. This one outlasts it.
    setTimeout(() => {}, 2 * abortAfterMs)
  `

  await client.withLock(key, { keepAlive: true }, async () => {
    await assertCleanExit(source, { output: 'TimeoutError\n' })
    await waitForWaiters(client, key, 0)
  })
})

test('process.exit ends a process with a server, a held lock and a pending acquire', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const source = `${prelude}
    const server = await Server.start({ listen: '127.0.0.1:0' })
    const lock = await client.acquire('${newKey()}', { keepAlive: true })
    client.acquire('${key}')

    // The delay lets the request reach the queue.
    setTimeout(() => process.exit(0), 50)
  `

  await client.withLock(key, { keepAlive: true }, async () => {
    await assertCleanExit(source, { errors: HELD_WARNING })
    await waitForWaiters(client, key, 0)
  })
})

test('an uncaught error is reported normally', async () => {
  const result = await runScript(`${prelude}
    await client.acquire('${newKey()}')
    client.acquire('${newKey()}')
    throw new Error('application error')
  `)
  assert.equal(result.code, 1)
  assert.match(result.errors, /application error/)
})

test('a server prevents exit until stop or unref', async () => {
  // The timer is unreferenced, so it fires only if the server keeps the process alive.
  const stopped = `
    import { Server } from '../index.js'

    const server = await Server.start({ listen: '127.0.0.1:0' })
    setTimeout(() => {
      console.log('stopping')
      server.stop()
    }, 200).unref()
  `
  await assertCleanExit(stopped, { output: 'stopping\n' })

  await assertCleanExit(`
    import { Server } from '../index.js'

    const server = await Server.start({ listen: '127.0.0.1:0' })
    server.unref()
  `)
})

// An exit soon after the start races with the addon's background thread, and could crash or hang.
test('short scripts exit cleanly', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const newScripts = () => [
    // A lock is still held.
    { source: `globalThis.lock = await client.acquire('${newKey()}')`, errors: HELD_WARNING },
    // An acquire is pending.
    {
      source: `
        client.acquire('${key}')
        process.exitCode = 0
        setImmediate(() => process.exit())
      `,
    },
    // An acquire has timed out.
    { source: `await client.acquire('${key}', { waitMs: 20 }).catch(() => {})` },
    // An acquire is aborted.
    { source: `client.acquire('${key}', { signal: AbortSignal.timeout(20) }).catch(() => {})` },
    // An acquire follows the close.
    {
      source: `
        client.close()
        client.acquire('b').catch(() => {})
      `,
    },
  ]

  // Holding `key` makes the scripts' acquires of it wait. Each round gives the race another chance.
  const rounds = 3
  await client.withLock(key, { keepAlive: true }, async () => {
    const elapsed = []
    for (let round = 0; round < rounds; round++) {
      for (const { source, errors } of newScripts()) {
        const { elapsedMs } = await assertCleanExit(prelude + source, { errors })
        elapsed.push(elapsedMs)
      }
    }
    t.diagnostic(`slowest of ${elapsed.length}: ${Math.round(Math.max(...elapsed))} ms`)
  })
})

test('child processes inherit no locks', async () => {
  const key = newKey()

  // The script holds the key while a forked child and a cluster worker try to acquire it.
  const result = await runScript(`
    import { fork } from 'node:child_process'
    import { once } from 'node:events'
    import cluster from 'node:cluster'
    ${prelude}
    const lock = await client.acquire('${key}')
    const exec = './fixtures/try-acquire.mjs'
    const args = ['${server.address}', '${key}']

    const child = fork(exec, args, { execArgv: [] })
    const [childCode] = await once(child, 'exit')

    cluster.setupPrimary({ exec, execArgv: [], args })
    const worker = cluster.fork()
    const [workerCode] = await once(worker, 'exit')

    console.log('exit codes:', childCode, workerCode)
    console.log('held:', lock.held)
    console.log('released:', await lock.release())
  `)

  // The child and the worker each print "locked".
  const expected = 'locked\nlocked\nexit codes: 0 0\nheld: true\nreleased: true\n'
  assert.equal(result.output, expected, result.errors)
})

test('GC does not stop a running server', async () => {
  const source = `
    import { setTimeout } from 'node:timers/promises'
    import { Client, Server } from '../index.js'

    // Only the address outlives this function.
    const start = async () => (await Server.start({ listen: '127.0.0.1:0' })).unref().address
    const address = await start()

    // Collect a few times, and let finalizers run in between.
    for (let round = 0; round < 3; round++) {
      await setTimeout(10)
      gc()
    }

    const { role } = await new Client(address).status()
    console.log(role)
  `
  await assertCleanExit(source, { args: ['--expose-gc'], output: 'active\n' })
})
