// Argument validation, and the messages of its errors.

import assert from 'node:assert/strict'
import test from 'node:test'
import { inspect } from 'node:util'
import { Client, Lock, Server } from '../index.js'
import { mockServer, newClient, newKey, rejection, startServer } from './helpers.mjs'

const MAX_KEY_BYTES = 512
const MAX_NAME_BYTES = 128
const MAX_SECRET_BYTES = 512
const MIN_KEEP_ALIVE_LEASE_MS = 1_000
const OVER_A_YEAR_MS = 366 * 24 * 60 * 60 * 1_000

/** No server listens here. Validation needs none. */
const DEAD_ADDRESS = '127.0.0.1:1'

const invalidDurations = [NaN, -1, -0.001, Infinity, -Infinity, 1e300, Number.MAX_VALUE]
const nonNumbers = ['1', 1n, true, null, {}, [], () => {}, Symbol('x')]
const badKeys = {
  RangeError: [
    '',
    'x'.repeat(MAX_KEY_BYTES + 1),
    'ä'.repeat(MAX_KEY_BYTES / 2 + 1), // Two bytes each.
    // Lone surrogates.
    '\ud800',
    'a\udc00b',
    'x\ud83d',
    new Uint8Array(0),
    new Uint8Array(MAX_KEY_BYTES + 1),
  ],
  TypeError: [
    undefined,
    null,
    1,
    1n,
    true,
    {},
    [1],
    new Uint16Array(2),
    new ArrayBuffer(2),
    new DataView(new ArrayBuffer(2)),
    Symbol('k'),
  ],
}

/** Yields the options that the acquiring method `name` rejects with a RangeError. */
function* outOfRangeOptions(name) {
  for (const leaseMs of [...invalidDurations, 0, OVER_A_YEAR_MS]) yield { leaseMs }
  for (const maxHoldMs of [...invalidDurations, 0]) yield { maxHoldMs, keepAlive: true }
  for (const minHoldMs of invalidDurations) yield { minHoldMs }

  // Values that are valid only in another combination.
  yield { keepAlive: true, leaseMs: MIN_KEEP_ALIVE_LEASE_MS - 1 }
  yield { leaseMs: 5_000, maxHoldMs: 1_000 } // `maxHoldMs` needs `keepAlive`.

  if (name === 'tryAcquire') {
    yield { waitMs: 1 } // A try does not wait.
  } else {
    // An infinite wait is valid.
    const invalidWaits = invalidDurations.filter((ms) => ms !== Infinity)
    for (const waitMs of [...invalidWaits, OVER_A_YEAR_MS]) yield { waitMs }

    // A deadline is on the clock of `performance.now()`, on which `Date.now()` is decades ahead.
    for (const deadline of [NaN, Date.now(), 1e300]) yield { deadline }
  }
}

/** Yields the options that the acquiring method `name` rejects with a TypeError. */
function* wronglyTypedOptions(name) {
  for (const value of nonNumbers) {
    yield { leaseMs: value }
    yield { maxHoldMs: value }
    if (name !== 'tryAcquire') yield { waitMs: value }
  }
  for (const keepAlive of [1, 'yes', null]) yield { keepAlive }
  for (const onLost of [1, 'f', null, {}]) yield { onLost }

  const incompleteSignal = { aborted: false, throwIfAborted() {}, addEventListener() {} }
  for (const signal of [1, 'abort', null, {}, new AbortController(), incompleteSignal]) {
    yield { signal }
  }

  // Options that are not an object. In `withLock`, this argument can also be the body.
  if (name !== 'withLock') yield* [null, 1, 'lease', [], () => {}]

  // Unknown names.
  for (const option of ['lease', 'LeaseMs', 'wait', 'timeout', '__proto__x', 'toString']) {
    yield { [option]: 1 }
  }
}

/** Describes a `call` that must reject with an error whose name is `kind`. */
const invalid = (kind, label, call) => ({ kind, label, call })

/** Yields invalid calls of the methods that acquire one key. */
function* invalidAcquires(client) {
  const methods = {
    acquire: (key, options) => client.acquire(key, options),
    tryAcquire: (key, options) => client.tryAcquire(key, options),
    withLock: (key, options) =>
      client.withLock(key, options, () => assert.fail('the body must not run')),
  }

  for (const [name, method] of Object.entries(methods)) {
    const invalidCall = (kind, key, options) =>
      invalid(kind, `${name}(${inspect(key)}, ${inspect(options)})`, () => method(key, options))

    for (const [kind, keys] of Object.entries(badKeys)) {
      for (const key of keys) yield invalidCall(kind, key, {})
    }
    for (const options of outOfRangeOptions(name)) yield invalidCall('RangeError', 'k', options)
    for (const options of wronglyTypedOptions(name)) yield invalidCall('TypeError', 'k', options)
  }

  for (const body of [undefined, null, 1, {}]) {
    yield invalid('TypeError', 'withLock body', () => client.withLock('k', {}, body))
  }
}

/** Yields invalid calls of the other methods. */
function* invalidOtherCalls(client) {
  for (const [kind, keys] of Object.entries(badKeys)) {
    for (const key of keys) {
      yield invalid(kind, 'inspect', () => client.inspect(key))
      yield invalid(kind, 'waiters', () => client.waiters(key))
      yield invalid(kind, 'release', () => client.release(key, 1n))
      yield invalid(kind, 'renew', () => client.renew(key, 1n, { leaseMs: 1 }))

      const isValidPrefix = key === undefined || key?.length === 0
      if (!isValidPrefix) yield invalid(kind, 'locks', () => client.locks({ prefix: key }))
    }
  }

  // A token is positive and below 2^63.
  const badTokens = {
    RangeError: [0n, -1n, 2n ** 63n, 2n ** 64n + 1n, -(2n ** 64n), '', '0', '1.0'],
    TypeError: [1, null, undefined, {}],
  }
  for (const [kind, tokens] of Object.entries(badTokens)) {
    for (const token of tokens) {
      yield invalid(kind, 'release token', () => client.release('k', token))
      yield invalid(kind, 'attach token', () => client.attach('k', token))
      yield invalid(kind, 'renew token', () => client.renew('k', token, { leaseMs: 1 }))
    }
  }

  for (const leaseMs of [...invalidDurations, 0]) {
    yield invalid('RangeError', 'renew leaseMs', () => client.renew('k', 1n, { leaseMs }))
  }

  // A listing has from 1 to 100,000 rows.
  for (const limit of [0, -1, 1.5, NaN, Infinity, 1e9]) {
    yield invalid('RangeError', `waiters limit ${limit}`, () => client.waiters('k', { limit }))
    yield invalid('RangeError', `locks limit ${limit}`, () => client.locks({ limit }))
  }

  yield invalid('TypeError', 'renew without a lease', () => client.renew('k', 1n))
  yield invalid('TypeError', 'acquireAll key', () => client.acquireAll('k'))
  yield invalid('TypeError', 'acquireAll keys', () => client.acquireAll(['k', 1]))
  yield invalid('TypeError', 'waiters limit', () => client.waiters('k', { limit: '1' }))
  yield invalid('TypeError', 'locks option', () => client.locks({ prefixes: 'k' }))
  yield invalid('TypeError', 'locks options', () => client.locks('k'))
  yield invalid('TypeError', 'status option', () => client.status({ key: 'k' }))
}

const ERROR_CODES = { TypeError: 'ERR_INVALID_ARG_TYPE', RangeError: 'ERR_OUT_OF_RANGE' }

async function assertRejects({ kind, label, call }) {
  let promise
  assert.doesNotThrow(() => {
    promise = call()
  }, `${label} throws instead of rejecting`)

  const error = await rejection(promise)
  assert.equal(error.name, kind, `${label}: ${error.stack}`)
  assert.equal(error.code, ERROR_CODES[kind], label)

  // An arbitrary minimum, which rules out an empty or placeholder message.
  const minMessageLength = 6
  assert.ok(error.message.length >= minMessageLength, label)
}

test('invalid arguments reject before sending', async (t) => {
  // The mock answers the calls for the key "probe", and records every other request.
  const unexpected = []
  let token = 77 // Arbitrary.
  const mock = await mockServer(t, (fields, reply) => {
    const [opcode, key] = fields
    if (key !== 'probe') {
      unexpected.push(fields)
    } else if (opcode === 'A') {
      token++
      reply(`A probe ${token}`)
    } else if (opcode === 'R') {
      reply('R probe ok')
    }
  })
  const client = newClient(t, mock)
  const roundTrip = () => client.withLock('probe', () => {})

  // Connect first, so that a request would be sent at once.
  await roundTrip()

  for (const call of invalidAcquires(client)) await assertRejects(call)
  for (const call of invalidOtherCalls(client)) await assertRejects(call)

  // Give any request time to arrive.
  await roundTrip()
  assert.deepEqual(unexpected, [])
})

test('invalid client options throw', () => {
  const table = {
    TypeError: [
      null,
      1,
      true,
      { servers: 1 },
      { servers: [1] },
      { servers: {} },
      { name: 1 },
      { secret: 1 },
      { secretFile: 1 },
      { connectTimeoutMs: '1' },
      { retryForMs: null },
      { followRedirects: 1 },
      { server: 'a' },
      { leaseMs: 1 },
      () => {},
    ],
    RangeError: [
      '',
      [],
      'a:b',
      'a:99999',
      'a b:1',
      ['a:1', ''],
      { servers: '\ud800' },
      { name: '' },
      { name: 'x'.repeat(MAX_NAME_BYTES + 1) },
      { name: '\udc00' },
      { secret: '' },
      { secret: 'x'.repeat(MAX_SECRET_BYTES + 1) },
      { secretFile: '/no/such/file' },
      { secret: 'a', secretFile: 'b' },
      { followRedirects: 'none' },
      ...[...invalidDurations, 0].map((connectTimeoutMs) => ({ connectTimeoutMs })),
      ...invalidDurations.map((retryForMs) => ({ retryForMs })),
    ],
  }

  for (const [name, values] of Object.entries(table)) {
    for (const value of values) {
      assert.throws(() => new Client(value), { name }, `${name} for ${inspect(value)}`)
    }
  }
})

test('messages use JavaScript names and units', async (t) => {
  const client = newClient(t, DEAD_ADDRESS)
  const assertAcquireFails = (options, message) =>
    assert.rejects(client.acquire('k', options), { message })
  const assertClientFails = (options, message) =>
    assert.throws(() => new Client(options), { message })
  const assertServerFails = (options, message) => assert.rejects(Server.start(options), { message })

  await assertAcquireFails({ leaseMs: 0 }, /^leaseMs must be between 1 ms and 1 year, got 0$/)
  await assertAcquireFails(
    { leaseMs: MIN_KEEP_ALIVE_LEASE_MS - 1, keepAlive: true },
    /^leaseMs must be at least 1 s with keepAlive, got 999$/,
  )
  await assertAcquireFails(
    { waitMs: OVER_A_YEAR_MS },
    new RegExp(`^waitMs must be 0 \\(no limit\\) or .*, got ${OVER_A_YEAR_MS}$`),
  )
  await assertAcquireFails({ maxHoldMs: 0, keepAlive: true }, /^maxHoldMs must be .*, got 0$/)
  await assertAcquireFails(
    { releaseAfterDisconnectMs: 0 },
    /^releaseAfterDisconnectMs must be .*, got 0$/,
  )

  assertClientFails({ connectTimeoutMs: 0 }, /^connectTimeoutMs must be .*, got 0$/)
  assertClientFails(
    { secret: 'a', secretFile: 'b' },
    /^secret and secretFile are mutually exclusive/,
  )
  assertClientFails({ certFile: 'a' }, /^certFile and keyFile must be set together/)
  assertClientFails({ tls: false, caFile: 'a' }, /^caFile is set, but tls is disabled/)

  // A value that contains the Rust name of an option is shown unchanged.
  assertClientFails({ secretFile: '/no/ca_file' }, /\/no\/ca_file/)

  await assertServerFails(
    { maxLease: 60 },
    /unknown option "maxLease"; did you mean .*\bmaxLeaseMs\b/,
  )
  await assertServerFails({ xyz: 60 }, /unknown option "xyz"; expected one of .*\bmaxLeaseMs\b/)
})

test('misplaced options and invalid environment variables are rejected', async (t) => {
  const client = newClient(t, DEAD_ADDRESS)

  // Client options cannot follow the address. The message shows the correct form.
  assert.throws(() => new Client(DEAD_ADDRESS, { secret: 'x' }), {
    name: 'TypeError',
    message: /new Client\(\{ servers, \.\.\. \}\)/,
  })

  const connectError = await rejection(Client.connect(DEAD_ADDRESS, { secret: 'x' }))
  assert.equal(connectError.name, 'TypeError')
  assert.match(connectError.message, /Client\.connect\(\{ servers, \.\.\. \}\)/)

  // A release takes no options, not even a signal.
  const { signal } = new AbortController()
  const releaseError = await rejection(client.release('k', 1n, { signal }))
  assert.equal(releaseError.name, 'TypeError')

  // The first variable has an invalid value, and the second is misspelled.
  for (const [variable, message] of [
    ['FAIRLOCK_TLS', /FAIRLOCK_TLS/],
    ['FAIRLOCK_SERVER', /FAIRLOCK_SERVERS/],
  ]) {
    process.env[variable] = 'perhaps'
    try {
      assert.throws(() => new Client(), { name: 'RangeError', message })
    } finally {
      delete process.env[variable]
    }
  }
})

test('invalid server options are rejected', async () => {
  const table = {
    TypeError: [
      null,
      1,
      'listen',
      [],
      { listen: 1 },
      { port: 1 },
      { maxLeaseMs: '1' },
      { maxConnections: '1' },
      { insecure: 1 },
      { maxMemory: true },
      { listen: {} },
    ],
    RangeError: [
      { listen: 'x' },
      { listen: '0.0.0.0:0' }, // A non-loopback address needs authentication, or `insecure`.
      { maxLeaseMs: -1 },
      { maxLeaseMs: NaN },
      { maxConnections: 1.5 },
      { maxConnections: 0 },
      { maxMemory: 'much' },
      { ephemeral: true, dataDir: '/tmp/x' },
    ],
  }

  for (const [name, values] of Object.entries(table)) {
    for (const value of values) {
      const error = await rejection(Server.start(value))
      assert.equal(error.name, name, `${JSON.stringify(value)}: ${error.stack}`)
    }
  }
})

test('a server duration that is out of range is shown in milliseconds', async () => {
  // The server's minimum is 50 ms.
  await assert.rejects(Server.start({ failureTimeoutMs: 10 }), {
    name: 'RangeError',
    message: /`failureTimeoutMs` is `10ms`/,
  })
})

test('private constructors throw', () => {
  // The message rules out a TypeError that only results from the missing arguments.
  const expected = { name: 'TypeError', message: /^illegal constructor/ }
  assert.throws(() => new Lock(), expected)
  assert.throws(() => new Server(), expected)
})

test('errors name the replacement of a wrong argument', async (t) => {
  const client = newClient(t, DEAD_ADDRESS)
  await assert.rejects(client.acquire('k', { blocking: false }), /use tryAcquire/)
  await assert.rejects(client.acquire('k', { mode: 'shared' }), /use shared/)
  await assert.rejects(client.acquire('k', { waitMs: -1 }), /use deadline$/)
  await assert.rejects(client.acquire('k', { deadline: Date.now() }), /performance\.now/)
  await assert.rejects(client.acquire(['a', 'b']), /use acquireAll/)
})

test('withLock explains swapped arguments', async (t) => {
  const client = newClient(t, DEAD_ADDRESS)
  await assert.rejects(
    client.withLock('k', () => {}, { waitMs: 1 }),
    {
      name: 'TypeError',
      message: /withLock\(key, options, body\)/,
    },
  )
})

test('an empty FAIRLOCK_SERVERS is rejected', (t) => {
  t.after(() => delete process.env.FAIRLOCK_SERVERS)
  process.env.FAIRLOCK_SERVERS = ''
  assert.throws(() => new Client(), { name: 'RangeError', message: /FAIRLOCK_SERVERS is empty/ })
})

test('a password in an address is not echoed', (t) => {
  const isRedacted = (error) => error instanceof RangeError && !inspect(error).includes('hunter2')
  t.after(() => delete process.env.FAIRLOCK_SERVERS)

  // Each address is invalid, so that an error could quote it.
  for (const address of [
    'fairlock://billing:hunter2@localhost:7420/0',
    'billing:hunter2@localhost',
    'billing:hunter2,x@localhost:7420',
  ]) {
    assert.throws(() => new Client(address), isRedacted)
    assert.throws(() => new Client(['localhost', address]), isRedacted)

    process.env.FAIRLOCK_SERVERS = address
    assert.throws(() => new Client(), isRedacted)
  }
})

test('options from the getters of a class are not coerced', async (t) => {
  class Options {
    get shared() {
      return 'false'
    }
  }
  await assert.rejects(newClient(t, DEAD_ADDRESS).acquire('k', new Options()), {
    name: 'TypeError',
    message: "shared must be a boolean, got string ('false')",
  })
})

// The options reach the addon by position. Each has an effect here that no other has, so this fails
// if the two sides disagree about any position.
test('each option of an acquire reaches the addon as itself', async (t) => {
  const client = newClient(t, await startServer())
  const numbers = [
    'leaseMs',
    'waitMs',
    'deadline',
    'limit',
    'weight',
    'minHoldMs',
    'releaseAfterDisconnectMs',
    'maxHoldMs',
  ]
  for (const name of numbers) {
    await assert.rejects(client.acquire(newKey(), { [name]: NaN }), {
      message: new RegExp(`^${name} must be .*, got NaN$`),
    })
  }

  // Without `keepAlive`, this lease would be valid.
  const leaseMs = MIN_KEEP_ALIVE_LEASE_MS - 1
  await assert.rejects(client.acquire(newKey(), { keepAlive: true, leaseMs }), {
    message: /^leaseMs must be at least 1 s with keepAlive/,
  })

  const key = newKey()
  const state = await client.withLock(key, { shared: true }, () => client.inspect(key))
  assert.equal(state.mode, 'shared')
})

test('type errors show the value unless it may be a secret', async (t) => {
  const client = newClient(t, DEAD_ADDRESS)
  await assert.rejects(client.acquire('k', { leaseMs: '30' }), {
    message: "leaseMs must be a number, got string ('30')",
  })
  await assert.rejects(client.release('k', 7), /token must be .*, got number \(7\)$/)
  await assert.rejects(Server.start({ maxConnections: '7' }), /maxConnections must be .*7/)

  // A secret with the wrong type, or in the wrong place.
  const secret = 314159
  for (const call of [
    async () => new Client({ secret }),
    async () => new Client({ servers: [new URL(`fairlock://:${secret}@a`)] }),
    async () => new Client({ tls: { key: String(secret) } }),
    () => Client.connect(DEAD_ADDRESS, String(secret)),
    () => Server.start({ secret }),
    () => Server.start({ secret: BigInt(secret) }),
  ]) {
    const error = await rejection(call())
    assert.equal(error.name, 'TypeError')
    assert.ok(!error.message.includes(String(secret)), error.message)
  }
})

test('methods that return a lock reject a function', async (t) => {
  const client = newClient(t, await startServer())
  const key = newKey()
  const body = () => assert.fail('the function must not run')

  for (const method of [
    (...rest) => client.acquire(key, ...rest),
    (...rest) => client.acquireAll([key], ...rest),
    (...rest) => client.tryAcquire(key, ...rest),
    (...rest) => client.tryAcquireAll([key], ...rest),
    (...rest) => client.attach(key, 1n, ...rest),
    (...rest) => client.election(key).campaign('value', ...rest),
  ]) {
    // The function comes after the options, in their place, or before them.
    for (const rest of [[{}, body], [undefined, body], [body], [body, {}]]) {
      await assert.rejects(method(...rest), { name: 'TypeError', message: /use withLock/ })
    }
  }

  assert.equal(await client.locked(key), false)
})
