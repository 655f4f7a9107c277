'use strict'

const { AsyncResource } = require('node:async_hooks')
const { fromNative, rangeError, typeError } = require('./errors')
const { call, submit } = require('./queue')
const { asyncDispose, customInspect, formatObject, internal, toJSON } = require('./util')
const validate = require('./validate')

const RENEW_OPTIONS = { leaseMs: validate.number, signal: validate.signal }

/** Documented in index.d.ts. */
class Lock {
  #native
  /** Created on first use, because most locks are never watched. */
  #lostController

  constructor(guard, nativeLock, onLost) {
    if (guard !== internal) throw typeError('illegal constructor; use client.acquire()')
    this.#native = nativeLock
    if (onLost === undefined) return
    const signal = this.lostSignal
    // If the lock is already lost, let the caller receive it before `onLost` runs.
    if (signal.aborted) process.nextTick(onLost, signal.reason.reason)
    else signal.addEventListener('abort', () => onLost(signal.reason.reason), { once: true })
  }

  get key() {
    return this.#native.key()
  }

  get keyBytes() {
    return this.#native.keyBytes()
  }

  get token() {
    return this.#native.token()
  }

  get keys() {
    return this.#native.keys()
  }

  tokenFor(key) {
    validate.bytes(key, 'key')
    const token = this.#native.tokenFor(key)
    if (token === null) throw rangeError(`the lock does not cover key "${key}"`)
    return token
  }

  get leaseMs() {
    return this.#native.leaseMs()
  }

  get remainingMs() {
    return this.#native.remainingMs()
  }

  get held() {
    return this.#native.isHeld()
  }

  get lostSignal() {
    if (this.#lostController === undefined) {
      this.#lostController = new AbortController()
      const error = this.#native.lostError()
      if (error !== null) this.#lostController.abort(fromNative(error))
      else submit((id) => this.#native.waitLost(id), abortOnLoss(this.#lostController))
    }
    return this.#lostController.signal
  }

  async waitLost(options) {
    const { signal } = validate.options(options, { signal: validate.signal })
    const lost = await call((id) => this.#native.waitLost(id), signal)
    return lost?.reason ?? 'released'
  }

  check() {
    const error = this.#native.check()
    if (error !== null) throw fromNative(error)
  }

  detach() {
    return this.#native.detach()
  }

  async renew(options) {
    const { leaseMs, signal } = validate.options(options, RENEW_OPTIONS)
    await call((id) => this.#native.renew(id, leaseMs), signal)
  }

  release() {
    return call((id) => this.#native.release(id))
  }

  resign() {
    return this.release()
  }

  async [asyncDispose]() {
    await call((id) => this.#native.finish(id))
  }

  toJSON() {
    const { key, token, held } = this
    return toJSON({ key, token, held })
  }

  [customInspect](...args) {
    const { key, token, held } = this
    return formatObject('Lock', { key, token, held }, ...args)
  }
}

/** Defined outside the class so that the callback does not keep a discarded `Lock` reachable. */
function abortOnLoss(controller) {
  return AsyncResource.bind((_, lost) => {
    if (lost) controller.abort(fromNative(lost))
  })
}

module.exports = { Lock, RENEW_OPTIONS }
