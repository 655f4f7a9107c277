'use strict'

// Turns the addon's completions (src/queue.rs) into promises. The main thread and each worker load
// their own instance of this module, and so have their own queue.
//
// `submit` starts an operation under a new id, and stores its callback. When results are ready, the
// addon wakes `onReady`. `drain` then fetches them as one batch and runs their callbacks, which
// settle the promises. `endBatch` runs after the continuations of those promises.

const { AsyncResource } = require('node:async_hooks')
const { nextTick } = require('node:process')
const { setImmediate } = require('node:timers')
const { onAbort, throwIfAborted } = require('./abort')
const { convertErrors, fromNative } = require('./errors')
const { flushLogs, logsLocks, publishLockRecords, scheduleLogs } = require('./log')
const native = require('./native')

/** @import { CallId, CompletionQueue, ErrorInfo, Start } from './addon.js' */

/**
 * @template T
 * @typedef {(error: ErrorInfo | undefined, value: T) => void} Callback
 */

/** Once in this many wake-ups, the drain is deferred so that timers and I/O can run. */
const WAKEUPS_PER_YIELD = 8

/** The id of the completion that announces log records. */
const LOG_ID = -1

/** The addon fills a batch with this function. */
const { push } = Array.prototype

/**
 * The `(error, value)` callbacks of pending operations, by call id.
 *
 * This is not a `Map`, which replaces its table as entries come and go. V8 links each discarded
 * table to the next, so one in the old generation keeps later entries alive in minor collections.
 *
 * @type {Record<CallId, Callback<unknown>>}
 */
const callbacks = Object.create(null)
let nextId = 0
/** @type {CompletionQueue} */
let queue
let wakeups = 0

/** The number of pending calls and running servers that keep the event loop alive. */
let refCount = 0
/** Whether the addon keeps the event loop alive at present. */
let referenced = false
/** True from `drain` until the promise continuations that it triggered have run. */
let inBatch = false

/** An async resource that jest does not report as an open handle, because `hasRef` is false. */
class IdleResource extends AsyncResource {
  hasRef() {
    return false
  }
}

// Completions run in the async context in which the queue was created. The queue is therefore
// created in this module's context. Otherwise the AsyncLocalStorage values of the code that creates
// the first client would leak into log subscribers.
const moduleContext = new IdleResource('fairlock')

function createQueue() {
  const created = new (native().CompletionQueue)(onReady)
  process.once('exit', () => flushLogs(created, { exiting: true }))
  return created
}

function getQueue() {
  queue ??= moduleContext.runInAsyncScope(createQueue)
  return queue
}

function refLoop() {
  refCount++
  updateReference()
}

function unrefLoop() {
  refCount--
  updateReference()
}

/** Makes the addon keep the event loop alive exactly while `refCount` is positive. */
function updateReference() {
  // The count often drops to zero during a batch and rises again as continuations start new calls.
  // To save those calls of the addon, `endBatch` updates the reference once.
  const needed = refCount > 0
  if (inBatch || referenced === needed) return
  referenced = needed
  queue.setReferenced(needed)
}

function onReady() {
  // Node dispatches up to 1,000 consecutive wake-ups without running timers or I/O. Deferring a
  // drain ends that run, because a non-empty queue sends no further wake-ups.
  wakeups = (wakeups + 1) % WAKEUPS_PER_YIELD
  if (wakeups === 0) setImmediate(drain)
  else drain()
}

function drain() {
  inBatch = true

  // src/batch.rs describes the layout.
  const batch = queue.drain(push)
  let completions = 0
  for (let index = 0; index < batch.length; completions++) {
    const id = /** @type {CallId} */ (batch[index++])
    const count = /** @type {number} */ (batch[index++])
    if (count === 0) {
      complete(id, /** @type {ErrorInfo} */ (batch[index++]), undefined)
    } else if (count === 1) {
      complete(id, undefined, batch[index++])
    } else {
      complete(id, undefined, batch.slice(index, index + count))
      index += count
    }
  }

  // If the addon returns several completions, it corks this thread: it buffers the requests that
  // the continuations start, so that `endBatch` can write them together.
  const corked = completions > 1
  // `endBatch` must follow the continuations, which are microtasks. A tick that a microtask
  // schedules runs after all microtasks, but still in the same event loop iteration.
  Promise.resolve().then(() => nextTick(endBatch, corked))
}

/**
 * @param {CallId} id
 * @param {ErrorInfo | undefined} error
 * @param {unknown} value
 */
function complete(id, error, value) {
  if (id === LOG_ID) {
    scheduleLogs(queue)
    return
  }

  const callback = callbacks[id]
  delete callbacks[id]
  // There is no callback if the `start` of `submit` threw after the addon had registered the id.
  callback?.(error, value)
}

/** @param {boolean} corked */
function endBatch(corked) {
  inBatch = false
  if (corked) queue.uncork()
  updateReference()
  if (logsLocks()) publishLockRecords(queue)
}

/**
 * Starts an operation with `start(id)` and returns its id. `callback(error, value)` receives the
 * result. The operation does not keep the event loop alive.
 *
 * The callback runs in the middle of a batch, all of which the addon already counts as delivered.
 * It must not throw, which would lose the remaining results. Nor may it run application code, which
 * could use a handle that the batch has freed, or abort a call that has already completed.
 *
 * @template T
 * @param {Start<T>} start
 * @param {Callback<T>} callback
 */
function submit(start, callback) {
  const id = nextId++
  convertErrors(() => start(id))
  callbacks[id] = /** @type {Callback<unknown>} */ (callback)
  return id
}

/**
 * Like `submit`, but returns a promise, keeps the event loop alive and can be aborted. `convert`
 * maps the value. Like the callback of `submit`, it must neither throw nor run application code.
 *
 * @template T
 * @template [Result=T]
 * @param {Start<T>} start
 * @param {AbortSignal} [signal]
 * @param {(value: T) => Result} [convert]
 * @returns {Promise<NoInfer<Result>>}
 */
function call(start, signal, convert = (value) => /** @type {T & Result} */ (value)) {
  return new Promise((resolve, reject) => {
    throwIfAborted(signal)

    /** @type {() => void} */
    let unsubscribe
    const id = submit(start, (error, value) => {
      unrefLoop()
      unsubscribe?.()
      resolve(error === undefined ? convert(value) : rejectWithStack(error))
    })
    refLoop()

    if (signal === undefined) return
    unsubscribe = onAbort(signal, (reason) => {
      queue.cancel(id)
      delete callbacks[id]
      unrefLoop()
      unsubscribe()
      reject(reason)
    })
  })
}

/**
 * Returns a promise that rejects with an error whose async stack trace includes the caller.
 *
 * @param {ErrorInfo} error
 * @returns {Promise<never>}
 */
async function rejectWithStack(error) {
  // V8 builds that trace from the promises that await this one. The call's promise subscribes in a
  // microtask that is queued after the first `await`, so the error must wait for a second one.
  await null // oxlint-disable-line no-unnecessary-await
  await null // oxlint-disable-line no-unnecessary-await
  throw fromNative(error)
}

module.exports = { call, getQueue, refLoop, submit, unrefLoop }
