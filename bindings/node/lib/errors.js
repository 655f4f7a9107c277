'use strict'

// The error classes. src/error.rs maps each Rust error to one of these codes.

const { serializable, toJSON } = require('./util')

/** @import * as api from '../index.js' */
/** @import { ErrorInfo } from './addon.js' */

/**
 * The declared properties that only some errors have.
 *
 * @typedef {Pick<api.WaitTimeout, 'key' | 'holder' | 'position'> &
 *   Pick<api.Refused, 'serverCode'> &
 *   Pick<api.LockLost, 'reason'>} Details
 */

class FairlockError extends Error {
  /** @type {api.FairlockError['code']} */
  static code = 'ERR_INTERNAL'
  /**
   * The properties of an error that a test creates without naming them.
   *
   * @type {api.ErrorDetails}
   */
  static defaults = {}

  code = /** @type {typeof FairlockError} */ (this.constructor).code
  isRetryable = false

  /**
   * @param {string} [message]
   * @param {api.ErrorDetails} [options]
   */
  constructor(message, options = {}) {
    super(message, options)
    const { cause: _cause, ...details } = options
    Object.assign(this, new.target.defaults, details)
  }

  /** @type {api.FairlockError['toJSON']} */
  toJSON() {
    // `name` and `message` are not enumerable, so spreading the error omits them.
    return toJSON({ name: this.name, message: this.message, .../** @type {object} */ (this) })
  }
}

class WaitTimeout extends FairlockError {
  /** @type {api.WaitTimeout['code']} */
  static code = 'ERR_WAIT_TIMEOUT'
  static defaults = { isRetryable: true }
}

class ConnectionFailed extends FairlockError {
  /** @type {api.ConnectionFailed['code']} */
  static code = 'ERR_CONNECTION_FAILED'
  static defaults = { isRetryable: true }
}

class Refused extends FairlockError {
  /** @type {api.Refused['code']} */
  static code = 'ERR_REFUSED'
}

class LockLost extends FairlockError {
  /** @type {api.LockLost['code']} */
  static code = 'ERR_LOCK_LOST'
  /** @type {api.ErrorDetails} */
  static defaults = { reason: 'taken' }
}

class ReleaseUnconfirmed extends FairlockError {
  /** @type {api.ReleaseUnconfirmed['code']} */
  static code = 'ERR_RELEASE_UNCONFIRMED'
  static defaults = { isRetryable: true }
}

class StaleToken extends FairlockError {
  /** @type {api.StaleToken['code']} */
  static code = 'ERR_STALE_TOKEN'
}

class ClientClosed extends FairlockError {
  /** @type {api.ClientClosed['code']} */
  static code = 'ERR_CLOSED'
}

class ServerError extends FairlockError {
  /** @type {api.ServerError['code']} */
  static code = 'ERR_SERVER'
}

const classes = {
  FairlockError,
  WaitTimeout,
  ConnectionFailed,
  Refused,
  LockLost,
  ReleaseUnconfirmed,
  StaleToken,
  ClientClosed,
  ServerError,
}

/** @type {Map<string, typeof FairlockError>} */
const classByCode = new Map()
for (const [name, Class] of Object.entries(classes)) {
  // Set on the prototype, so that the name is already there when the stack is captured.
  Object.defineProperty(Class.prototype, 'name', {
    value: name,
    configurable: true,
    writable: true,
  })
  classByCode.set(Class.code, Class)
}

/** @type {(error: Error, code: string) => NodeJS.ErrnoException} */
const withCode = (error, code) => Object.assign(error, { code })
/** @param {string} message */
const typeError = (message) => withCode(new TypeError(message), 'ERR_INVALID_ARG_TYPE')
/** @param {string} message */
const rangeError = (message) => withCode(new RangeError(message), 'ERR_OUT_OF_RANGE')

/**
 * Converts an error that the addon threw or queued to its public class.
 *
 * @param {ErrorInfo} info
 * @returns {Error}
 */
function fromNative(info) {
  const { code, message, serverCode, reason, keyBytes, holder, position } = info
  if (code === 'ERR_INVALID_ARG_TYPE') return typeError(message)
  if (code === 'ERR_OUT_OF_RANGE') return rangeError(message)

  const Class = classByCode.get(code) ?? FairlockError
  /** @type {FairlockError & { -readonly [K in keyof Details]?: Details[K] }} */
  const error = new Class(message)
  error.isRetryable = info.isRetryable ?? false
  if (serverCode !== undefined) error.serverCode = serverCode
  if (reason !== undefined) error.reason = reason
  if (holder !== undefined) error.holder = serializable(holder)
  if (position !== undefined) error.position = position
  if (keyBytes !== undefined) {
    error.key = Buffer.from(keyBytes).toString()
    // Not enumerable, so that a printed error shows its key only once.
    Object.defineProperty(error, 'keyBytes', { value: keyBytes })
  }
  return error
}

/**
 * Runs a synchronous addon call and converts the error it throws.
 *
 * @template T
 * @param {() => T} fn
 */
function convertErrors(fn) {
  try {
    return fn()
  } catch (error) {
    const { code, message } = /** @type {ErrorInfo} */ (error)
    throw fromNative({ code, message })
  }
}

module.exports = { classes, convertErrors, fromNative, rangeError, typeError }
