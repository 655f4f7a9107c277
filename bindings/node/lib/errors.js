'use strict'

// The error classes. src/error.rs maps each Rust error to one of these codes.

const { serializable, toJSON } = require('./util')

class FairlockError extends Error {
  static code = 'ERR_INTERNAL'
  code = this.constructor.code
  isRetryable = false

  toJSON() {
    return toJSON({ name: this.name, message: this.message, ...this })
  }
}

class WaitTimeout extends FairlockError {
  static code = 'ERR_WAIT_TIMEOUT'
}

class ConnectionFailed extends FairlockError {
  static code = 'ERR_CONNECTION_FAILED'
}

class Refused extends FairlockError {
  static code = 'ERR_REFUSED'
}

class LockLost extends FairlockError {
  static code = 'ERR_LOCK_LOST'
}

class ReleaseUnconfirmed extends FairlockError {
  static code = 'ERR_RELEASE_UNCONFIRMED'
}

class StaleToken extends FairlockError {
  static code = 'ERR_STALE_TOKEN'
}

class ClientClosed extends FairlockError {
  static code = 'ERR_CLOSED'
}

class ServerError extends FairlockError {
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

const withCode = (error, code) => Object.assign(error, { code })
const typeError = (message) => withCode(new TypeError(message), 'ERR_INVALID_ARG_TYPE')
const rangeError = (message) => withCode(new RangeError(message), 'ERR_OUT_OF_RANGE')

/** Converts an error that the addon threw or queued to its public class. */
function fromNative(info) {
  const { code, message, serverCode, reason, keyBytes, holder, position } = info
  if (code === 'ERR_INVALID_ARG_TYPE') return typeError(message)
  if (code === 'ERR_OUT_OF_RANGE') return rangeError(message)

  const Class = classByCode.get(code) ?? FairlockError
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

/** Runs a synchronous addon call and converts the error it throws. */
function convertErrors(fn) {
  try {
    return fn()
  } catch (error) {
    throw fromNative({ code: error.code, message: error.message })
  }
}

module.exports = { classes, convertErrors, fromNative, rangeError, typeError }
