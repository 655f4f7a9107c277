'use strict'

const { throwIfAborted } = require('./abort')
const { convertErrors, typeError } = require('./errors')
const { Lock, RENEW_OPTIONS } = require('./lock')
const native = require('./native')
const { call, getQueue } = require('./queue')
const { asyncDispose, customInspect, formatObject, internal } = require('./util')
const validate = require('./validate')

const CLIENT_OPTIONS = {
  servers: validate.addresses,
  name: validate.string,
  secret: validate.bytes,
  secretFile: validate.string,
  connectTimeoutMs: validate.number,
  retryForMs: validate.number,
  followRedirects: validate.string,
  tls: validate.boolean,
  caFile: validate.string,
  certFile: validate.string,
  keyFile: validate.string,
  serverName: validate.string,
}
const CALL_OPTIONS = { signal: validate.signal }
const TRY_ACQUIRE_OPTIONS = {
  ...CALL_OPTIONS,
  leaseMs: validate.number,
  keepAlive: validate.boolean,
  maxHoldMs: validate.number,
  onLost: validate.callback,
}
const ACQUIRE_OPTIONS = { ...TRY_ACQUIRE_OPTIONS, waitMs: validate.number }
const WAITERS_OPTIONS = { ...CALL_OPTIONS, limit: validate.number }
const LOCKS_OPTIONS = { ...WAITERS_OPTIONS, prefix: validate.bytes, after: validate.bytes }

/** Documented in index.d.ts. */
class Client {
  #native
  /** The options that `util.inspect` shows. Never add a secret. */
  #summary
  #closed = false

  constructor(config, unexpected) {
    if (unexpected !== undefined) {
      throw typeError('pass client options in the first argument: new Client({ servers, ... })')
    }
    if (typeof config === 'string' || Array.isArray(config)) config = { servers: config }
    const options = validate.options(config, CLIENT_OPTIONS)
    const queue = getQueue()
    this.#native = convertErrors(() => new (native().Client)(queue, options))
    const { servers = process.env.FAIRLOCK_SERVERS || '127.0.0.1:7420', name } = options
    this.#summary = name === undefined ? { servers } : { servers, name }
  }

  static async connect(config, options) {
    for (const name in options) {
      if (Object.hasOwn(CLIENT_OPTIONS, name)) {
        throw typeError(`pass ${name} in the first argument: Client.connect({ servers, ... })`)
      }
    }
    const { signal } = validate.options(options, CALL_OPTIONS)
    throwIfAborted(signal)
    const client = new this(config)
    try {
      await call((id) => client.#native.connected(id), signal)
    } catch (error) {
      await client.close()
      throw error
    }
    return client
  }

  async acquire(key, options) {
    key = ownedKey(key)
    options = validate.options(options, ACQUIRE_OPTIONS)
    const { leaseMs, keepAlive, maxHoldMs, waitMs, onLost, signal } = options
    const start = (id) => this.#native.acquire(id, key, leaseMs, keepAlive, maxHoldMs, waitMs)
    return new Lock(internal, await call(start, signal), key, onLost)
  }

  async tryAcquire(key, options) {
    key = ownedKey(key)
    options = validate.options(options, TRY_ACQUIRE_OPTIONS)
    const { leaseMs, keepAlive, maxHoldMs, onLost, signal } = options
    const start = (id) => this.#native.tryAcquire(id, key, leaseMs, keepAlive, maxHoldMs)
    const nativeLock = await call(start, signal)
    return nativeLock === null ? null : new Lock(internal, nativeLock, key, onLost)
  }

  async withLock(key, options, body) {
    if (body === undefined && typeof options === 'function') [options, body] = [undefined, options]
    if (typeof options === 'function') {
      throw typeError('options must come before the function: withLock(key, options, body)')
    }
    validate.callback(body, 'body')
    const lock = await this.acquire(key, options)
    let result
    try {
      result = await body(lock)
    } catch (error) {
      // A failed release must not mask the body's error.
      await lock.release().catch(() => {})
      throw error
    }
    await lock.release()
    return result
  }

  async inspect(key, options) {
    validate.bytes(key, 'key')
    const { signal } = validate.options(options, CALL_OPTIONS)
    return await call((id) => this.#native.inspect(id, key), signal)
  }

  async waiters(key, options) {
    validate.bytes(key, 'key')
    const { limit, signal } = validate.options(options, WAITERS_OPTIONS)
    return await call((id) => this.#native.waiters(id, key, limit), signal)
  }

  async locks(options) {
    const { prefix = '', after, limit, signal } = validate.options(options, LOCKS_OPTIONS)
    return await call((id) => this.#native.locks(id, prefix, after, limit), signal)
  }

  async status(options) {
    const { signal } = validate.options(options, CALL_OPTIONS)
    return await call((id) => this.#native.status(id), signal)
  }

  async release(key, token, unexpected) {
    if (unexpected !== undefined) throw typeError('release takes no options and cannot be aborted')
    validate.bytes(key, 'key')
    validate.bigint(token, 'token')
    return await call((id) => this.#native.release(id, key, token))
  }

  async renew(key, token, options) {
    validate.bytes(key, 'key')
    validate.bigint(token, 'token')
    const { leaseMs, signal } = validate.options(options, RENEW_OPTIONS)
    return await call((id) => this.#native.renew(id, key, token, leaseMs), signal)
  }

  async close() {
    this.#closed = true
    await call((id) => this.#native.close(id))
  }

  [asyncDispose]() {
    return this.close()
  }

  [customInspect](...args) {
    return formatObject('Client', { ...this.#summary, closed: this.#closed }, ...args)
  }
}

/** Validates a key and copies it if it is binary, so that the caller can reuse the buffer. */
function ownedKey(key) {
  validate.bytes(key, 'key')
  return typeof key === 'string' ? key : new Uint8Array(key)
}

module.exports = { Client }
