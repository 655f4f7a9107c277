'use strict'

const { fromNative, rangeError, typeError } = require('./errors')
const { call, submit } = require('./queue')
const { asyncDispose, customInspect, formatObject, internal, toJSON } = require('./util')
const validate = require('./validate')

const RENEW_OPTIONS = { leaseMs: validate.number, signal: validate.signal }

/** Documented in index.d.ts. */
class Lock {
  #native
  #key
  /** Created on first use, because most locks are never watched. */
  #lostController

  constructor(guard, nativeLock, key, onLost) {
    if (guard !== internal) throw typeError('illegal constructor; use client.acquire()')
    this.#native = nativeLock
    this.#key = Array.isArray(key) ? nativeLock.keys()[0] : key
    if (onLost === undefined) return
    const signal = this.lostSignal
    // If the lock is already lost, let the caller receive it before `onLost` runs.
    if (signal.aborted) process.nextTick(onLost, signal.reason)
    else signal.addEventListener('abort', () => onLost(signal.reason), { once: true })
  }

  get key() {
    return this.#key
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
      else submit((id) => this.#native.watch(id), abortOnError(this.#lostController))
    }
    return this.#lostController.signal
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
function abortOnError(controller) {
  return (error) => {
    if (error !== null) controller.abort(fromNative(error))
  }
}

module.exports = { Lock, RENEW_OPTIONS }
