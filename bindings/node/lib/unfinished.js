'use strict'

// Recognizes results of a scope's body whose work would continue after the scope.

const { Writable } = require('node:stream')
const { inspect, types } = require('node:util')
const { typeError } = require('./errors')

/** Makes `inspect` show a promise's state, but as little as possible of its value. */
const STATE_ONLY = {
  breakLength: Infinity,
  colors: false,
  customInspect: false,
  depth: 0,
  maxStringLength: 0,
}

/**
 * Throws a `TypeError` if `result` stands for work that has not finished.
 *
 * @param {unknown} result
 */
function checkFinished(result) {
  if (typeof result !== 'object' || result === null) return

  if (types.isGeneratorObject(result)) {
    throw typeError('body must not be a generator or return one, which would run without the lock')
  }
  if (isPromiseArray(result) && result.some(isPending)) {
    throw typeError(
      'body returned an array of promises, whose work continues without the lock; ' +
        'use Promise.all(), or return { promises } if that is intended',
    )
  }
  if (isBeingWritten(result) || (isArrayOf(result, isSink) && result.some(isBeingWritten))) {
    throw typeError(
      'body returned a stream that is still being written, which continues without the lock; ' +
        'use pipeline() or finished() from node:stream/promises, ' +
        'or return { stream } if that is intended',
    )
  }
}

/**
 * Returns whether `value` is an array with only one kind of element, as from `items.map()`. The
 * callback may have skipped items by returning nothing. A tuple such as `[session, closed]` is an
 * ordinary result.
 *
 * @param {unknown} value
 * @param {(element: unknown) => boolean} isOfKind
 * @returns {value is unknown[]}
 */
function isArrayOf(value, isOfKind) {
  return Array.isArray(value) && value.every((item) => item === undefined || isOfKind(item))
}

/**
 * @param {unknown} value
 * @returns {value is unknown[]}
 */
function isPromiseArray(value) {
  return isArrayOf(value, types.isPromise)
}

/**
 * Only `inspect` reveals the state of a promise without a handler, which would hide a rejection
 * that the application has not handled.
 *
 * @param {unknown} value
 */
function isPending(value) {
  return types.isPromise(value) && /^[^{]*\{\s*<pending>/.test(inspect(value, STATE_ONLY))
}

/**
 * Returns whether `value` is a write-only stream, such as a file. HTTP responses, duplex streams
 * and the standard streams only deliver a result.
 *
 * @param {unknown} value
 * @returns {value is Writable}
 */
function isSink(value) {
  // `instanceof Writable` would accept duplex streams. It also reads a property, for which a strict
  // proxy throws.
  if (!Object.prototype.isPrototypeOf.call(Writable.prototype, /** @type {object} */ (value))) {
    return false
  }
  return value !== process.stdout && value !== process.stderr
}

/** @param {unknown} value */
function isBeingWritten(value) {
  if (!isSink(value) || value.writableFinished || value.destroyed) return false

  // A source listens for `unpipe` for as long as it is piped to the stream.
  return value.writableLength > 0 || value.listenerCount('unpipe') > 0
}

module.exports = { checkFinished, isPending, isPromiseArray }
