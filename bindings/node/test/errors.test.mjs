// The class, code and properties of each error.

import assert from 'node:assert/strict'
import test from 'node:test'
import * as fairlock from '../index.js'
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

// The properties that each class of error must have.
const WAIT_TIMEOUT = { name: 'WaitTimeout', code: 'ERR_WAIT_TIMEOUT', isRetryable: true }
const CONNECTION_FAILED = {
  name: 'ConnectionFailed',
  code: 'ERR_CONNECTION_FAILED',
  isRetryable: true,
}
const REFUSED = { name: 'Refused', code: 'ERR_REFUSED', isRetryable: false }
const LOCK_LOST = { name: 'LockLost', code: 'ERR_LOCK_LOST', isRetryable: false }
const RELEASE_UNCONFIRMED = {
  name: 'ReleaseUnconfirmed',
  code: 'ERR_RELEASE_UNCONFIRMED',
  isRetryable: true,
}
const CLIENT_CLOSED = { name: 'ClientClosed', code: 'ERR_CLOSED', isRetryable: false }
const SERVER_ERROR = { name: 'ServerError', code: 'ERR_SERVER', isRetryable: false }

/** A message of this length or less would be a bare code, not an explanation. */
const BARE_MESSAGE_LENGTH = 10

/** Checks the `expected` properties, and what all errors have in common. */
function assertError(error, expected) {
  const { name, reason, ...properties } = expected
  assert.equal(error.name, name, String(error.stack))
  assert.equal(error.reason, reason) // Only a `LockLost` has one.
  for (const [property, value] of Object.entries(properties)) {
    assert.equal(error[property], value, `${property} is ${error[property]}`)
  }

  assert.ok(error instanceof fairlock[name], `instance of ${name}`)
  assert.ok(error instanceof FairlockError && error instanceof Error)

  assert.ok(error.message.length > BARE_MESSAGE_LENGTH, error.message)
  assert.ok(error.stack.startsWith(`${name}: `), error.stack)
}

test('WaitTimeout after waitMs', async (t) => {
  const client = newClient(t, server)
  const key = newKey()
  const lock = await client.acquire(key)

  const waitMs = 50
  const start = performance.now()
  const error = await rejection(client.acquire(key, { waitMs }))
  assertError(error, WAIT_TIMEOUT)
  assert.ok(error.message.includes(key), error.message)
  assert.ok(performance.now() - start >= waitMs - 1, 'never early') // Allows 1 ms for rounding.

  assert.equal((await client.inspect(key)).waiters, 0)
  assert.equal(await lock.release(), true)
})

test('ConnectionFailed lists each address', async (t) => {
  const dead = [Server.freeAddress(), Server.freeAddress()]
  const client = newClient(t, dead, { retryForMs: 0 })

  // Without retries, a call fails once each address has refused a new connection. The client
  // redials 100 ms after the previous failure. The rest of the limit is margin for a busy machine.
  const maxCallMs = 5_000

  for (const call of [
    () => client.acquire('k'),
    () => client.tryAcquire('k'),
    () => client.inspect('k'),
    () => client.status(),
  ]) {
    const start = performance.now()
    const error = await rejection(call())
    const elapsedMs = performance.now() - start

    assertError(error, CONNECTION_FAILED)
    for (const address of dead) assert.ok(error.message.includes(address), error.message)
    assert.match(error.message, /refused/i)
    assert.ok(elapsedMs < maxCallMs, `the call took ${elapsedMs} ms`)
  }

  const error = await rejection(fairlock.Client.connect({ servers: dead, retryForMs: 0 }))
  assertError(error, CONNECTION_FAILED)
})

test('Refused carries known and unknown codes', async (t) => {
  // The client does not know the code `quota`.
  for (const serverCode of ['denied', 'busy', 'internal', 'quota']) {
    const mock = await mockServer(t, ([opcode, key], reply) => {
      reply(`E ${opcode} ${key} ${serverCode}`, 'because')
    })
    const client = newClient(t, mock)

    const expected = { ...REFUSED, serverCode, isRetryable: serverCode === 'busy' }
    assertError(await rejection(client.acquire('k')), expected)
    assertError(await rejection(client.inspect('k')), expected)
  }
})

test('Refused for a wrong secret, but not for the right one as text or bytes', async (t) => {
  const secured = await startServer({ secret: 'sesame' })
  const unauthenticated = newClient(t, secured, { secret: 'wrong' })
  const error = await rejection(unauthenticated.acquire(newKey()))
  assertError(error, { ...REFUSED, serverCode: 'auth' })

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

test('LockLost after another client releases the token', async (t) => {
  const client = newClient(t, server)
  const operator = newClient(t, server)
  const lock = await client.acquire(newKey())
  assert.equal(await operator.release(lock.key, lock.token), true)

  assertError(await rejection(lock.renew()), { ...LOCK_LOST, reason: 'taken' })
  assert.equal(lock.held, false)
  assert.equal(await lock.release(), false)
})

test('ReleaseUnconfirmed without a reply', async (t) => {
  // The mock grants each acquire (A) with an arbitrary token, and ignores the release.
  const silent = await mockServer(t, ([opcode, key], reply) => {
    if (opcode === 'A') reply(`A ${key} 1234`)
  })
  const client = newClient(t, silent)
  const lock = await client.acquire('k')
  assertError(await rejection(lock.release()), RELEASE_UNCONFIRMED)
})

test('ClientClosed for pending and later calls', async (t) => {
  const client = newClient(t, server)
  const other = newClient(t, server)
  const key = newKey()
  const lock = await other.acquire(key)
  const waiting = rejection(client.acquire(key))
  await waitForWaiters(other, key, 1)

  await client.close()
  assertError(await waiting, CLIENT_CLOSED)
  assertError(await rejection(client.acquire(key)), CLIENT_CLOSED)
  assertError(await rejection(client.tryAcquire(key)), CLIENT_CLOSED)
  assertError(await rejection(client.inspect(key)), CLIENT_CLOSED)

  // Closing is idempotent, and the cancelled request leaves the queue.
  await client.close()
  await waitForWaiters(other, key, 0)
  await lock.release()
})

test('ServerError for an address in use', async () => {
  const error = await rejection(Server.start({ listen: server.address }))
  assertError(error, SERVER_ERROR)
})

test('validation errors have the caller in their stack', async (t) => {
  const client = newClient(t, server)
  async function callerFunction() {
    await client.acquire('')
  }
  const error = await rejection(callerFunction())
  assert.match(error.stack, /callerFunction/)
})

test('asynchronous errors have the caller in their stack', async (t) => {
  const client = newClient(t, server)
  const lock = await client.acquire(newKey())
  async function callerFunction() {
    await client.acquire(lock.key, { waitMs: 10 })
  }
  const error = await rejection(callerFunction())
  assertError(error, WAIT_TIMEOUT)
  assert.match(error.stack, /callerFunction/)
  await lock.release()
})

test('a test can create an error with its properties', () => {
  const cause = new Error('cause')
  const lost = new fairlock.LockLost('lost', { key: 'job', reason: 'expired', cause })
  assert.equal(lost.cause, cause)
  assert.deepEqual(lost.toJSON(), { ...LOCK_LOST, message: 'lost', key: 'job', reason: 'expired' })

  const busy = new fairlock.Refused('busy', { serverCode: 'busy', isRetryable: true })
  assert.partialDeepStrictEqual(busy.toJSON(), { serverCode: 'busy', isRetryable: true })
})

test('an error that a test creates has the properties of its class', () => {
  const lost = { ...LOCK_LOST, reason: 'taken' }
  for (const expected of [WAIT_TIMEOUT, CONNECTION_FAILED, RELEASE_UNCONFIRMED, REFUSED, lost]) {
    const error = new fairlock[expected.name]('mock')
    assert.deepEqual(error.toJSON(), { ...expected, message: 'mock' })
  }
})
