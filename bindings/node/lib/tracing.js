'use strict'

// Publishes acquires on a tracing channel. `AcquireContext` in index.d.ts documents the messages.

const { tracingChannel } = require('node:diagnostics_channel')
const { ClientClosed, FairlockError, WaitTimeout } = require('./errors').classes

/** @import * as api from '../index.js' */

const channel = tracingChannel('fairlock:acquire')

/**
 * Calls `request`, and traces it if the channel has subscribers.
 *
 * @template Keys
 * @template {api.Lock | null} Result
 * @param {(keyOrKeys: Keys) => api.Key | api.Key[]} validateKeys
 * @param {Keys} keyOrKeys
 * @param {api.AcquireOptions | undefined} options
 * @param {() => Promise<Result>} request
 * @returns {Promise<Result>}
 */
function traceAcquire(validateKeys, keyOrKeys, options, request) {
  if (!channel.hasSubscribers) return request()
  const context = newContext(validateKeys, keyOrKeys, options)
  if (context === null) return request()
  return channel.tracePromise(requestWithOutcome, context, undefined, context, options, request)
}

/**
 * Returns `null` if the key is invalid, which the request then reports.
 *
 * @template Keys
 * @param {(keyOrKeys: Keys) => api.Key | api.Key[]} validateKeys
 * @param {Keys} keyOrKeys
 * @param {api.AcquireOptions | undefined} options
 * @returns {api.AcquireContext | null}
 */
function newContext(validateKeys, keyOrKeys, options) {
  try {
    const keys = [validateKeys(keyOrKeys)].flat().map((each) => Buffer.from(each))
    const [smallest] = keys.sort(Buffer.compare)
    return { key: smallest.toString(), mode: modeOf(options) }
  } catch {
    return null
  }
}

/** @param {api.AcquireOptions | undefined} options */
function modeOf(options) {
  if (options?.limit) return 'permit'
  return options?.shared ? 'shared' : 'exclusive'
}

/**
 * @template {api.Lock | null} Result
 * @param {api.AcquireContext} context
 * @param {api.AcquireOptions | undefined} options
 * @param {() => Promise<Result>} request
 */
async function requestWithOutcome(context, options, request) {
  const startedAt = performance.now()
  try {
    const lock = await request()
    context.outcome = lock === null ? 'not_acquired' : 'granted'
    return lock
  } catch (failure) {
    const signal = options?.signal
    // The reason of an abort can be the error of another lock, as it is for a `lostSignal`. Such an
    // error is a cancellation, and its key is not this acquire's.
    if (failure instanceof FairlockError && failure !== signal?.reason) {
      context.key = /** @type {api.FairlockError} */ (failure).key ?? context.key
      const isTry = (options?.deadline ?? Infinity) <= startedAt
      context.outcome = outcomeOf(failure, isTry)
    } else {
      context.outcome = signal?.aborted ? 'cancelled' : 'failed'
    }
    throw failure
  }
}

/**
 * Returns the `outcome` of a failed acquire. A call with a past deadline counts as a try.
 *
 * @param {api.FairlockError} failure
 * @param {boolean} isTry
 */
function outcomeOf(failure, isTry) {
  if (failure instanceof WaitTimeout) return isTry ? 'not_acquired' : 'timeout'
  return failure instanceof ClientClosed ? 'cancelled' : 'failed'
}

module.exports = { traceAcquire }
