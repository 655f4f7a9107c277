// The embedded server.

import assert from 'node:assert/strict'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import test from 'node:test'
import { Client, Server } from '../index.js'
import native from '../lib/native.js'
import { newKey, packageDir } from './helpers.mjs'

test('starts on a free port, serves, stops', async () => {
  // The other settings only check that sizes with a unit and plain numbers are accepted.
  const server = await Server.start({
    listen: '127.0.0.1:0',
    maxMemory: '1MiB',
    busyPoll: 50,
    maxOutputBuffer: '1MiB',
  })
  assert.match(server.address, /^127\.0\.0\.1:\d+$/)

  const client = new Client({ servers: server.address, retryForMs: 0 })
  assert.equal(await client.withLock(newKey(), () => 5), 5)
  await client.close()

  // `stop` is idempotent, both during the shutdown and after it.
  await Promise.all([server.stop(), server.stop()])
  await server.stop()

  const late = new Client({ servers: server.address, retryForMs: 0 })
  await assert.rejects(late.status(), { code: 'ERR_CONNECTION_FAILED' })
  await late.close()
})

test('Symbol.asyncDispose stops the server', async () => {
  const server = await Server.start()
  await server[Symbol.asyncDispose]()
  await assert.rejects(Client.connect({ servers: server.address, retryForMs: 0 }), {
    code: 'ERR_CONNECTION_FAILED',
  })
})

test('tokens increase across restarts in a data directory, which the server locks', async (t) => {
  const dataDir = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-test-'))
  t.after(() => fs.rmSync(dataDir, { recursive: true }))

  // The last run starts from a directory that a restarted server has written.
  const runs = 3
  let last = 0n
  for (let run = 0; run < runs; run++) {
    const server = await Server.start({ listen: '127.0.0.1:0', dataDir })
    const client = new Client(server.address)
    await client.withLock('k', (lock) => {
      assert.ok(lock.token > last)
      last = lock.token
    })

    // The running server has locked the directory.
    await assert.rejects(Server.start({ listen: '127.0.0.1:0', dataDir }), { code: 'ERR_SERVER' })
    await client.close()
    await server.stop()
  }
})

test('setting errors use the JavaScript option names', async () => {
  for (const [options, message] of [
    [
      { secret: 'a', secretFile: '/no/secret_file' },
      /^setting `secretFile` is `\/no\/secret_file`/,
    ],
    [{ listen: '0.0.0.0:0' }, /set `secretFile`, `secret`, `usersFile` or `tlsClientCa`/],
    [{ journalSync: 'batch' }, /^setting `journalSync` .* requires `dataDir`$/],
    [{ failureTimeoutMs: 1 }, /^setting `failureTimeoutMs` /], // The minimum is 50.
  ]) {
    await assert.rejects(Server.start(options), { code: 'ERR_OUT_OF_RANGE', message })
  }
})

test('settings that only the command uses are unknown', async () => {
  for (const [name, value] of Object.entries({
    admin: '127.0.0.1:0',
    adminSecret: 'secret',
    adminSecretFile: 'secret.txt',
    adminTls: false,
    clusterMode: 'priority',
    logFormat: 'json',
    logLevel: 'debug',
  })) {
    // A server that starts by mistake must not keep the process alive.
    const startAndStop = Server.start({ [name]: value }).then((server) => server.stop())
    await assert.rejects(startAndStop, { name: 'TypeError', message: /^unknown option/ }, name)
  }
})

test('ServerOptions lists every setting', () => {
  const types = fs.readFileSync(path.join(packageDir, 'index.d.ts'), 'utf8')
  const body = /interface ServerOptions \{([^}]*)\}/.exec(types)[1]
  const declared = [...body.matchAll(/^ {2}(\w+)\?:/gm)].map((match) => match[1])
  assert.deepEqual(declared.sort(), native().Server.optionNames().sort())
})

test('servers take free ports by default', async (t) => {
  const first = await Server.start()
  t.after(() => first.stop())
  const second = await Server.start()
  t.after(() => second.stop())

  assert.notEqual(first.address, second.address)
})
