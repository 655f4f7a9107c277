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
        'use pipeline() from node:stream/promises, or end the stream and return finished(), ' +
        'or return { stream } if that is intended',
    )
  }
}

/**
 * Returns whether `value` is an array with only one kind of element, as from `items.map()`. The
 * callback may have skipped some items, but not all. A tuple such as `[session, closed]` is an
 * ordinary result.
 *
 * @param {unknown} value
 * @param {(element: unknown) => boolean} isOfKind
 * @returns {value is unknown[]}
 */
function isArrayOf(value, isOfKind) {
  // An array that is indexed by ID can start with millions of holes.
  if (!Array.isArray(value) || !(0 in value)) return false

  let hasKind = false
  for (let index = 0; index < value.length; index++) {
    const item = value[index]
    if (item === undefined || item === null || item === false) continue
    if (!isOfKind(item)) return false
    hasKind = true
  }
  return hasKind
}

/**
 * @param {unknown} value
 * @returns {value is unknown[]}
 */
function isPromiseArray(value) {
  return isArrayOf(value, types.isPromise)
}

/**
 * Returns `'pending'` or `'rejected'` if `value` is a promise in that state.
 *
 * Only `inspect` reveals that without a handler, which would hide a rejection that the application
 * has not handled.
 *
 * @param {unknown} value
 */
function unfulfilledState(value) {
  if (!types.isPromise(value)) return undefined
  return /^[^{]*\{\s*<(pending|rejected)>/.exec(inspect(value, STATE_ONLY))?.[1]
}

/** @param {unknown} value */
function isPending(value) {
  return unfulfilledState(value) === 'pending'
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

module.exports = { checkFinished, isPromiseArray, unfulfilledState }
