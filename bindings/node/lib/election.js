'use strict'

const { typeError } = require('./errors')
const { requestLock } = require('./lock')
const { packOptions } = require('./options')
const { call } = require('./queue')
const { internal, serializable } = require('./util')
const validate = require('./validate')

/** @import * as api from '../index.js' */
/** @import * as addon from './addon.js' */
/** @import { Guarded } from './util.js' */

/** @type {validate.Schema<api.CallOptions>} */
const CALL_OPTIONS = { signal: validate.signal }

/**
 * Documented in index.d.ts.
 *
 * @implements {api.Election}
 */
class Election {
  #client
  #key

  /**
   * @param {symbol} guard
   * @param {addon.Client} nativeClient
   * @param {api.Key} key
   */
  constructor(guard, nativeClient, key) {
    if (guard !== internal) throw typeError('illegal constructor; use client.election()')
    this.#client = nativeClient
    // A copy, so that the caller can reuse its buffer.
    this.#key = typeof key === 'string' ? key : new Uint8Array(key)
  }

  /** @type {Guarded<api.Election['campaign']>} */
  campaign(value, options, unexpected) {
    return requestLock(options, unexpected, (id) => {
      validate.bytes(value, 'value')
      return this.#client.campaign(id, this.#key, packOptions(options), value)
    })
  }

  /** @type {api.Election['leader']} */
  leader(options) {
    return this.#query((id) => this.#client.leader(id, this.#key), options)
  }

  /** @type {api.Election['observe']} */
  async *observe(options) {
    let leader = await this.leader(options)
    for (;;) {
      // This is read first, because the caller may modify the object.
      const known = leader?.token
      yield leader
      leader = await this.#query((id) => this.#client.leaderChanged(id, this.#key, known), options)
    }
  }

  /**
   * @param {addon.Start<api.Leader | null>} start
   * @param {api.CallOptions | undefined} options
   */
  async #query(start, options) {
    const { signal } = validate.options(options, CALL_OPTIONS)
    const leader = await call(start, signal)
    return leader === null ? null : serializable(leader)
  }
}

module.exports = { Election }
