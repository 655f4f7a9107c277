'use strict'

// AbortSignal support. All calls that use one signal share one event listener, because Node warns
// about a leak when a signal has more than ten.

/** The callbacks and the shared listener of each signal. */
const subscriptions = new WeakMap()

/** Returns the reason of an aborted signal. Polyfills may not set one. */
function abortReason(signal) {
  if (signal.reason !== undefined) return signal.reason
  return new DOMException('This operation was aborted', 'AbortError')
}

function throwIfAborted(signal) {
  if (signal?.aborted) throw abortReason(signal)
}

/** Calls `callback(reason)` when `signal` aborts. Returns a function that unsubscribes. */
function onAbort(signal, callback) {
  if (!subscriptions.has(signal)) subscriptions.set(signal, newSubscription(signal))
  const { callbacks, listener } = subscriptions.get(signal)

  if (callbacks.size === 0) signal.addEventListener('abort', listener)
  callbacks.add(callback)

  return () => {
    callbacks.delete(callback)
    if (callbacks.size === 0) signal.removeEventListener('abort', listener)
  }
}

function newSubscription(signal) {
  const callbacks = new Set()
  const listener = () => callbacks.forEach((callback) => callback(abortReason(signal)))
  return { callbacks, listener }
}

module.exports = { onAbort, throwIfAborted }
