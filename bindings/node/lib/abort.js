'use strict'

// AbortSignal support. All calls that use one signal share one event listener, because Node warns
// about a leak when a signal has more than ten.

/**
 * The callbacks and the shared listener of each signal.
 *
 * @type {WeakMap<AbortSignal, ReturnType<typeof newSubscription>>}
 */
const subscriptions = new WeakMap()

/**
 * Returns the reason of an aborted signal. Polyfills may not set one.
 *
 * @param {AbortSignal} signal
 * @returns {unknown}
 */
function abortReason(signal) {
  if (signal.reason !== undefined) return signal.reason
  return new DOMException('This operation was aborted', 'AbortError')
}

/** @param {AbortSignal | undefined} signal */
function throwIfAborted(signal) {
  if (signal?.aborted) throw abortReason(signal)
}

/**
 * Calls `callback(reason)` when `signal` aborts. Returns a function that unsubscribes.
 *
 * @param {AbortSignal} signal
 * @param {(reason: unknown) => void} callback
 */
function onAbort(signal, callback) {
  let subscription = subscriptions.get(signal)
  if (subscription === undefined) {
    subscription = newSubscription(signal)
    subscriptions.set(signal, subscription)
  }
  const { callbacks, listener } = subscription

  if (callbacks.size === 0) signal.addEventListener('abort', listener)
  callbacks.add(callback)

  return () => {
    callbacks.delete(callback)
    if (callbacks.size === 0) signal.removeEventListener('abort', listener)
  }
}

/** @param {AbortSignal} signal */
function newSubscription(signal) {
  /** @type {Set<(reason: unknown) => void>} */
  const callbacks = new Set()
  const listener = () => callbacks.forEach((callback) => callback(abortReason(signal)))
  return { callbacks, listener }
}

module.exports = { onAbort, throwIfAborted }
