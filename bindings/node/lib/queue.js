'use strict'

// Turns the addon's completions (src/queue.rs) into promises. The main thread and each worker load
// their own instance of this module, and so have their own queue.

const { nextTick } = require('node:process')
const { setImmediate } = require('node:timers')
const { onAbort, throwIfAborted } = require('./abort')
const { convertErrors, fromNative } = require('./errors')
const { log } = require('./log')
const native = require('./native')

const WAKEUPS_PER_YIELD = 8
/** The id under which the addon delivers log records. */
const LOG_ID = -1

/** The `(error, value)` callbacks of pending operations, by call id. */
const callbacks = new Map()
let nextId = 0
let queue
let wakeups = 0
let exiting = false

/** The number of pending calls and running servers that keep the event loop alive. */
let refCount = 0
let referenced = false
/** True from `drain` until the promise continuations that it triggered have run. */
let inBatch = false

function getQueue() {
  if (queue === undefined) {
    queue = new (native().CompletionQueue)(onReady)
    process.once('exit', onExit)
  }
  return queue
}

/** Releases held locks and delivers the remaining log records. */
function onExit() {
  exiting = true
  queue.releaseAll()
  queue.drain(complete)
}

function refLoop() {
  refCount++
  updateReference()
}

function unrefLoop() {
  refCount--
  updateReference()
}

function updateReference() {
  // Continuations usually start new calls, so the update waits for the end of the batch.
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
  const corked = queue.drain(complete)
  // A tick scheduled by a microtask runs after all microtasks, in the same event loop iteration.
  Promise.resolve().then(() => nextTick(endBatch, corked))
}

function complete(id, error, value) {
  if (id === LOG_ID) return log(value, exiting)
  const callback = callbacks.get(id)
  callbacks.delete(id)
  callback(error, value)
}

function endBatch(corked) {
  inBatch = false
  if (corked) queue.uncork()
  updateReference()
}

/**
 * Starts an operation with `start(id)` and returns its id. `callback(error, value)` receives the
 * result and must not throw. The operation does not keep the event loop alive.
 */
function submit(start, callback) {
  const id = nextId++
  convertErrors(() => start(id))
  callbacks.set(id, callback)
  return id
}

/** Like `submit`, but returns a promise, keeps the event loop alive and can be aborted. */
async function call(start, signal) {
  throwIfAborted(signal)
  const { error, value } = await new Promise((resolve, reject) => {
    let unsubscribe
    const id = submit(start, (error, value) => {
      unrefLoop()
      unsubscribe?.()
      resolve({ error, value })
    })
    refLoop()
    if (signal === undefined) return
    unsubscribe = onAbort(signal, (reason) => {
      queue.cancel(id)
      callbacks.delete(id)
      unrefLoop()
      unsubscribe()
      reject(reason)
    })
  })
  // Creating the error after the await puts the caller in its async stack trace.
  if (error !== null) throw fromNative(error)
  return value
}

module.exports = { call, getQueue, refLoop, submit, unrefLoop }
