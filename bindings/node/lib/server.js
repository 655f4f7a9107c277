'use strict'

const { convertErrors, typeError } = require('./errors')
const native = require('./native')
const { call, getQueue, refLoop, unrefLoop } = require('./queue')
const { internal } = require('./util')
const validate = require('./validate')

/** @import * as api from '../index.js' */
/** @import * as addon from './addon.js' */

/**
 * Protects running servers from garbage collection, which would stop them.
 *
 * @type {Set<Server>}
 */
const running = new Set()

/**
 * Documented in index.d.ts.
 *
 * @implements {api.Server}
 */
class Server {
  #native
  #referenced = false
  /**
   * The promise of the first `stop` or `kill`, which later ones also await.
   *
   * @type {Promise<void> | undefined}
   */
  #stopped

  /**
   * @param {symbol} guard
   * @param {addon.Server} nativeServer
   */
  constructor(guard, nativeServer) {
    if (guard !== internal) throw typeError('illegal constructor; use Server.start()')
    this.#native = nativeServer
    running.add(this)
    this.ref()
  }

  /** @type {(typeof api.Server)['start']} */
  static async start(options) {
    const settings = toSettings(options)
    const nativeServer = await call((id) => native().Server.start(id, getQueue(), settings))
    return new Server(internal, nativeServer)
  }

  /** @type {(typeof api.Server)['freeAddress']} */
  static freeAddress() {
    return convertErrors(() => native().Server.freeAddress())
  }

  get address() {
    return this.#native.address()
  }

  /** @type {api.Server['stop']} */
  stop() {
    return this.#shutDown({ graceful: true })
  }

  /** @type {api.Server['kill']} */
  kill() {
    return this.#shutDown({ graceful: false })
  }

  /** @param {{ graceful: boolean }} options */
  async #shutDown({ graceful }) {
    running.delete(this)
    this.unref()

    this.#stopped ??= call((id) => this.#native.stop(id, graceful))
    await this.#stopped
  }

  ref() {
    if (!this.#referenced && running.has(this)) {
      this.#referenced = true
      refLoop()
    }
    return this
  }

  unref() {
    if (this.#referenced) {
      this.#referenced = false
      unrefLoop()
    }
    return this
  }

  [Symbol.asyncDispose]() {
    return this.stop()
  }
}

/**
 * Reduces the options to scalars. The addon checks the exact type of each one.
 *
 * @param {api.ServerOptions | undefined} options
 */
function toSettings(options) {
  const schema = /** @type {validate.Schema<api.ServerOptions>} */ ({ peers: validate.addresses })
  for (const name of native().Server.optionNames()) schema[name] ??= validate.scalar
  const validated = validate.options(options, schema)

  /** @type {addon.Settings} */
  const settings = {}
  for (const [name, value] of Object.entries(validated)) {
    if (value !== undefined) settings[name] = Array.isArray(value) ? value.join(',') : value
  }
  return settings
}

module.exports = { Server }
