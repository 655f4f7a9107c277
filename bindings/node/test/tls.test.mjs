// Checks that the TLS options reach the Rust core, which has the detailed tests.

import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import { after, before, test } from 'node:test'
import { Client, Server } from '../index.mjs'
import { newClient, rejection } from './helpers.mjs'

let dir
const file = (name) => path.join(dir, name)
const identity = (name) => ({ tlsCert: file(`${name}.pem`), tlsKey: file(`${name}.key`) })

// Generate a CA and the identities. The CA has not signed `stranger`.
before(() => {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-tls-'))
  execFileSync(process.env.FAIRLOCK_TEST_CERTIFICATES, [dir])
})
after(() => fs.rmSync(dir, { recursive: true }))

async function startServer(t, settings) {
  const server = await Server.start({ listen: '127.0.0.1:0', ...settings })
  t.after(() => server.stop())
  return server
}

test('locks over TLS', async (t) => {
  const client = newClient(t, await startServer(t, identity('server')), {
    caFile: file('ca.pem'),
    serverName: 'localhost',
  })

  await client.withLock('order:42', async (lock) => {
    assert.ok(lock.token > 0n)
    assert.equal(await client.tryAcquire('order:42'), null)
  })

  const locks = await Promise.all(
    Array.from({ length: 300 }, (_, number) => client.acquire(`key ${number}`)),
  )
  await Promise.all(locks.map((lock) => lock.release()))
})

test('mutual TLS', async (t) => {
  const server = await startServer(t, {
    ...identity('server'),
    tlsClientCa: file('ca.pem'),
    tlsClientAuth: 'required',
  })
  const caFile = file('ca.pem')

  const known = newClient(t, server, {
    caFile,
    certFile: file('client.pem'),
    keyFile: file('client.key'),
  })
  const lock = await known.acquire('k')
  await lock.release()

  const error = await rejection(Client.connect({ servers: server.address, caFile, retryForMs: 0 }))
  assert.equal(error.code, 'ERR_CONNECTION_FAILED')
  assert.match(error.message, /requires a client certificate; set certFile and keyFile/)
})

test('handshake failures are explained', async (t) => {
  const caFile = file('ca.pem')
  const untrusted = await startServer(t, identity('stranger'))
  let error = await rejection(Client.connect({ servers: untrusted.address, caFile, retryForMs: 0 }))
  assert.match(error.message, /not signed by a trusted CA/)

  const plain = await startServer(t, {})
  error = await rejection(Client.connect({ servers: plain.address, caFile, retryForMs: 0 }))
  assert.match(error.message, /does not use TLS/)

  error = await rejection(Client.connect({ servers: untrusted.address, tls: false }))
  assert.equal(error.code, 'ERR_REFUSED')
  assert.match(error.message, /this port \w+ TLS.*caFile/)
})

test('invalid TLS options are rejected, with the name of the file or option', async () => {
  assert.throws(() => new Client({ caFile: file('no-such.pem') }), {
    name: 'RangeError',
    message: /no-such\.pem/,
  })
  assert.throws(
    () => new Client({ caFile: file('ca.pem'), certFile: file('client.pem') }),
    /keyFile/,
  )
  assert.throws(() => new Client({ tls: 'yes' }), {
    name: 'TypeError',
    message: /^tls must be a boolean/,
  })

  const error = await rejection(Server.start({ listen: '127.0.0.1:0', ...identity('expired') }))
  assert.match(error.message, /expired\.pem: .*expired .* ago/)
})
