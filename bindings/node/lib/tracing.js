'use strict'

// Publishes acquires on a tracing channel. `AcquireContext` in index.d.ts documents the messages.

const { tracingChannel } = require('node:diagnostics_channel')
const { ClientClosed, FairlockError, WaitTimeout } = require('./errors').classes

const channel = tracingChannel('fairlock:acquire')

/** Calls `request`, and traces it if the channel has subscribers. */
function traceAcquire(validateKeys, keyOrKeys, options, request) {
  if (!channel.hasSubscribers) return request()
  const context = newContext(validateKeys, keyOrKeys, options)
  if (context === null) return request()
  return channel.tracePromise(requestWithOutcome, context, undefined, context, options, request)
}

/** Returns `null` if the key is invalid, which the request then reports. */
function newContext(validateKeys, keyOrKeys, options) {
  try {
    const keys = [validateKeys(keyOrKeys)].flat().map((each) => Buffer.from(each))
    const [smallest] = keys.sort(Buffer.compare)
    return { key: smallest.toString(), mode: modeOf(options) }
  } catch {
    return null
  }
}

function modeOf(options) {
  if (options?.limit) return 'permit'
  return options?.shared ? 'shared' : 'exclusive'
}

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
      context.key = failure.key ?? context.key
      const isTry = options?.deadline <= startedAt
      context.outcome = outcomeOf(failure, isTry)
    } else {
      context.outcome = signal?.aborted ? 'cancelled' : 'failed'
    }
    throw failure
  }
}

/** Returns the `outcome` of a failed acquire. A call with a past deadline counts as a try. */
function outcomeOf(failure, isTry) {
  if (failure instanceof WaitTimeout) return isTry ? 'not_acquired' : 'timeout'
  return failure instanceof ClientClosed ? 'cancelled' : 'failed'
}

module.exports = { traceAcquire }
