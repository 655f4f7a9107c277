'use strict'

const { typeError } = require('./errors')
const { Lock } = require('./lock')
const { logsLocks } = require('./log')
const { packOptions } = require('./options')
const { call } = require('./queue')
const { internal, serializable } = require('./util')
const validate = require('./validate')

const CALL_OPTIONS = { signal: validate.signal }
const CAMPAIGN_OPTIONS = {
  ...CALL_OPTIONS,
  leaseMs: validate.number,
  waitMs: validate.number,
  deadline: validate.number,
  maxHoldMs: validate.number,
  releaseAfterDisconnectMs: validate.number,
  onLost: validate.callback,
}

/** Documented in index.d.ts. */
class Election {
  #client
  #clientState
  #key

  constructor(guard, nativeClient, clientState, key) {
    if (guard !== internal) throw typeError('illegal constructor; use client.election()')
    this.#client = nativeClient
    this.#clientState = clientState
    // A copy, so that the caller can reuse its buffer.
    this.#key = typeof key === 'string' ? key : new Uint8Array(key)
  }

  async campaign(value, options = {}) {
    validate.bytes(value, 'value')
    const { onLost, signal } = validate.options(options, CAMPAIGN_OPTIONS)
    const timeLeft = validate.timeLeft(options)
    const start = (id) =>
      this.#client.campaign(id, this.#key, value, packOptions(options), timeLeft, logsLocks())
    return new Lock(internal, this.#clientState, await call(start, signal), onLost, signal)
  }

  leader(options) {
    return this.#query((id) => this.#client.leader(id, this.#key), options)
  }

  async *observe(options) {
    let leader = await this.leader(options)
    for (;;) {
      const known = leader?.token
      yield leader
      leader = await this.#query((id) => this.#client.leaderChanged(id, this.#key, known), options)
    }
  }

  async #query(start, options) {
    const leader = await call(start, validate.options(options, CALL_OPTIONS).signal)
    return leader && serializable(leader)
  }
}

module.exports = { Election }
