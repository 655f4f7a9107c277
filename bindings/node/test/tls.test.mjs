// Checks that the TLS options reach the Rust core, which has the detailed tests.

import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import { after, before, test } from 'node:test'
import { Client, Server } from '../index.js'
import { newClient, rejection, startServer } from './helpers.mjs'

let dir
const file = (name) => path.join(dir, name)
const identity = (name) => ({ tlsCert: file(`${name}.pem`), tlsKey: file(`${name}.key`) })

// Generate a CA and the identities. The CA has not signed `stranger`.
before(() => {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-tls-'))
  execFileSync(process.env.FAIRLOCK_TEST_CERTIFICATES, [dir])
})
after(() => fs.rmSync(dir, { recursive: true }))

/** Returns the error of a single attempt to connect to `server` over TLS, with no certificate. */
function connectionError(server, options) {
  return rejection(
    Client.connect({ servers: server.address, caFile: file('ca.pem'), retryForMs: 0, ...options }),
  )
}

test('a client acquires and releases locks over TLS', async (t) => {
  const server = await startServer(identity('server'))
  const client = newClient(t, server, {
    caFile: file('ca.pem'),
    serverName: 'localhost',
  })

  await client.withLock('order:42', async (lock) => {
    assert.ok(lock.token > 0n)
    assert.equal(await client.tryAcquire('order:42'), null)
  })

  // Many pipelined requests are all answered too. The exact number does not matter.
  const burstSize = 300
  const locks = await Promise.all(
    Array.from({ length: burstSize }, (_, number) => client.acquire(`key ${number}`)),
  )
  await Promise.all(locks.map((lock) => lock.release()))
})

test('mutual TLS accepts a client with a certificate, and refuses one without', async (t) => {
  const server = await startServer({
    ...identity('server'),
    tlsClientCa: file('ca.pem'),
    tlsClientAuth: 'required',
  })

  const known = newClient(t, server, {
    caFile: file('ca.pem'),
    certFile: file('client.pem'),
    keyFile: file('client.key'),
  })
  const lock = await known.acquire('k')
  await lock.release()

  const error = await connectionError(server)
  assert.equal(error.code, 'ERR_CONNECTION_FAILED')
  assert.match(error.message, /requires a client certificate; set certFile and keyFile/)
})

test('handshake failures are explained', async () => {
  // The client does not trust the server's certificate.
  const untrusted = await startServer(identity('stranger'))
  assert.match((await connectionError(untrusted)).message, /not signed by a trusted CA/)

  // The certificate is trusted, but does not have the name that the client expects.
  const trusted = await startServer(identity('server'))
  const mismatch = await connectionError(trusted, { serverName: 'other.example' })
  assert.match(mismatch.message, /not for other\.example/)

  // Only the client uses TLS.
  const plain = await startServer()
  assert.match((await connectionError(plain)).message, /does not use TLS/)

  // Only the server uses TLS.
  const refusal = await rejection(Client.connect({ servers: untrusted.address, tls: false }))
  assert.equal(refusal.code, 'ERR_REFUSED')
  assert.match(refusal.message, /this port \w+ TLS.*caFile/)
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
