// The class, code and properties of each error.

import assert from 'node:assert/strict'
import test from 'node:test'
import * as fairlock from '../index.mjs'
import {
  mockServer,
  newClient,
  newKey,
  rejection,
  startServer,
  waitForWaiters,
} from './helpers.mjs'

const { FairlockError, Server } = fairlock
const server = await startServer()

/** Checks what all errors have in common. `reason` is the server's code for a `Refused`. */
function assertError(error, name, code, reason) {
  assert.equal(error.name, name, String(error.stack))
  assert.equal(error.code, code)
  assert.ok(error instanceof fairlock[name], `instance of ${name}`)
  assert.ok(error instanceof FairlockError && error instanceof Error)
  assert.equal(name === 'Refused' ? error.serverCode : error.reason, reason)

  const retryable = ['WaitTimeout', 'ConnectionFailed', 'ReleaseUnconfirmed'].includes(name)
  assert.equal(error.isRetryable, retryable || reason === 'busy')

  assert.ok(error.message.length > 10, error.message)
  assert.ok(error.stack.startsWith(`${name}: `), error.stack)
}

test('WaitTimeout after waitMs', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const start = performance.now()
  const error = await rejection(client.acquire(key, { waitMs: 50 }))
  assertError(error, 'WaitTimeout', 'ERR_WAIT_TIMEOUT')
  assert.ok(error.message.includes(key), error.message)
  assert.ok(performance.now() - start >= 49, 'never early') // Allows 1 ms for rounding.

  assert.equal((await client.inspect(key)).waiters, 0)
  assert.equal(await lock.release(), true)
})

test('ConnectionFailed lists each address', async (t) => {
  const dead = [Server.freeAddress(), Server.freeAddress()]
  const client = newClient(t, dead, { retryForMs: 0 })

  for (const call of [
    () => client.acquire('k'),
    () => client.tryAcquire('k'),
    () => client.inspect('k'),
    () => client.status(),
  ]) {
    const start = performance.now()
    const error = await rejection(call())
    assertError(error, 'ConnectionFailed', 'ERR_CONNECTION_FAILED')
    for (const address of dead) assert.ok(error.message.includes(address), error.message)
    assert.match(error.message, /refused/i)
    // Each call waits for a new connection attempt, which starts early for a waiting call.
    assert.ok(performance.now() - start < 5_000)
  }

  const error = await rejection(fairlock.Client.connect({ servers: dead, retryForMs: 0 }))
  assertError(error, 'ConnectionFailed', 'ERR_CONNECTION_FAILED')
})

test('Refused carries known and unknown codes', async (t) => {
  let reason
  // In an error reply the tag precedes the message.
  const mock = await mockServer(t, ([opcode, key], _reply, socket, tag) =>
    socket.write(`E ${opcode} ${key} ${reason}${tag} because\n`),
  )

  const client = newClient(t, mock)
  for (reason of ['denied', 'busy', 'internal', 'quota']) {
    assertError(await rejection(client.acquire('k')), 'Refused', 'ERR_REFUSED', reason)
    assertError(await rejection(client.inspect('k')), 'Refused', 'ERR_REFUSED', reason)
  }
})

test('Refused for a wrong secret, but not for the right one as text or bytes', async (t) => {
  const secured = await startServer({ secret: 'sesame' })
  const unauthenticated = newClient(t, secured, { secret: 'wrong' })
  assertError(await rejection(unauthenticated.acquire(newKey())), 'Refused', 'ERR_REFUSED', 'auth')

  for (const secret of ['sesame', Buffer.from('sesame')]) {
    const lock = await newClient(t, secured, { secret }).acquire(newKey())
    await lock.release()
  }
})

test('RangeError above the maximum lease', async (t) => {
  const client = newClient(t, await startServer({ maxLeaseMs: 1_000 }))
  const error = await rejection(client.acquire(newKey(), { leaseMs: 2_000 }))
  assert.ok(error instanceof RangeError)
  assert.equal(error.code, 'ERR_OUT_OF_RANGE')
})

test('LockLost after a forced release', async (t) => {
  const client = newClient(t, server)
  const operator = newClient(t, server)
  const lock = await client.acquire(newKey())
  assert.equal(await operator.release(lock.key, lock.token), true)
  assertError(await rejection(lock.renew()), 'LockLost', 'ERR_LOCK_LOST', 'taken')
  assert.equal(lock.held, false)
  assert.equal(await lock.release(), false)
})

test('ReleaseUnconfirmed without a reply', async (t) => {
  const silent = await mockServer(t, ([opcode, key], reply) => {
    if (opcode === 'A') reply(`A ${key} 1234`)
  })
  const client = newClient(t, silent)
  const lock = await client.acquire('k')
  assertError(await rejection(lock.release()), 'ReleaseUnconfirmed', 'ERR_RELEASE_UNCONFIRMED')
})

test('ClientClosed for pending and later calls', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const key = newKey()
  const lock = await other.acquire(key)
  const waiting = rejection(client.acquire(key))
  await waitForWaiters(other, key, 1)

  await client.close()
  assertError(await waiting, 'ClientClosed', 'ERR_CLOSED')
  assertError(await rejection(client.acquire(key)), 'ClientClosed', 'ERR_CLOSED')
  assertError(await rejection(client.tryAcquire(key)), 'ClientClosed', 'ERR_CLOSED')
  assertError(await rejection(client.inspect(key)), 'ClientClosed', 'ERR_CLOSED')

  // Closing is idempotent, and the cancelled request leaves the queue.
  await client.close()
  await waitForWaiters(other, key, 0)
  await lock.release()
})

test('ServerError for an address in use', async () => {
  const error = await rejection(Server.start({ listen: server.address }))
  assertError(error, 'ServerError', 'ERR_SERVER')
})

test('validation errors have the caller in their stack', async (t) => {
  const client = newClient(t, server)
  async function callerFunction() {
    await client.acquire('')
  }
  const error = await rejection(callerFunction())
  assert.match(error.stack, /callerFunction/)
})

test('server errors have the caller in their stack', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey())
  async function callerFunction() {
    await client.acquire(lock.key, { waitMs: 10 })
  }
  const error = await rejection(callerFunction())
  assertError(error, 'WaitTimeout', 'ERR_WAIT_TIMEOUT')
  assert.match(error.stack, /callerFunction/)
  await lock.release()
})
