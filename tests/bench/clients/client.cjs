// The Node.js benchmark client. tests/bench/workers.py describes its arguments, commands and
// replies. Packages are found through NODE_PATH.

'use strict'

const assert = require('node:assert')
const { randomUUID } = require('node:crypto')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')

// The default lease of fairlock, so that the plain Redis lock has the same.
const LEASE_MS = 30_000
// How long the `contend` workload holds its key.
const HOLD_MS = 1

const [library, address] = process.argv.slice(2)

// Each function connects, and returns a function that acquires a key. That resolves to an object
// whose `release` resolves to whether the lock was still held.
const libraries = {
  async fairlock() {
    const client = await require('fairlock').Client.connect(address)
    return (key) => client.acquire(key)
  },

  // The plain Redis recipe, which does not wait. If the key was held, the release reports that.
  async ioredis(options = {}) {
    const Redis = require('ioredis')
    const redis = new Redis(address, options)
    return async (key) => {
      const token = randomUUID()
      await redis.set(key, token, 'PX', LEASE_MS, 'NX')
      return { release: () => redis.call('delex', key, 'IFEQ', token) }
    }
  },

  'ioredis-pipelining': () => libraries.ioredis({ enableAutoPipelining: true }),

  async 'redis-semaphore'() {
    const Redis = require('ioredis')
    const { Mutex } = require('redis-semaphore')
    const redis = new Redis(address)
    return async (key) => {
      const mutex = new Mutex(redis, key)
      await mutex.acquire()
      return { release: () => mutex.release().then(() => true) }
    }
  },
}

const prefix = `bench:${process.pid.toString(16).padStart(6, '0')}`
// Starts at eight digits, so that all keys have 20 bytes.
let keyNumber = 10_000_000

function newKey() {
  const key = prefix + keyNumber
  keyNumber += 1
  return key
}

const toMicros = (millis) => Math.round(millis * 1000)

// Each workload runs one task until the time `end`, and returns its samples in microseconds. It
// takes at least one sample.
const workloads = {
  // Times each pair of an acquire and a release.
  async pairs(acquire, end) {
    const samples = []
    let before = performance.now()
    do {
      const lock = await acquire(newKey())
      const wasHeld = await lock.release()
      assert(wasHeld, 'a lock was not held')

      const now = performance.now()
      samples.push(toMicros(now - before))
      before = now
    } while (before < end)
    return samples
  },

  // Times each wait for the one key that all tasks use.
  async contend(acquire, end) {
    const samples = []
    let before = performance.now()
    do {
      const lock = await acquire('contended')
      samples.push(toMicros(performance.now() - before))

      await sleep(HOLD_MS)
      const wasHeld = await lock.release()
      assert(wasHeld, 'a lock was not held')
      before = performance.now()
    } while (before < end)
    return samples
  },
}

// Runs `tasks` copies of a workload, and prints the two lines of the reply.
async function measure(acquire, workload, tasks, seconds) {
  const start = performance.now()
  const end = start + seconds * 1000
  const running = Array.from({ length: tasks }, () => workload(acquire, end))
  const samples = await Promise.all(running)

  console.log(String((performance.now() - start) / 1000))
  console.log(JSON.stringify(samples))
}

libraries[library]().then(async (acquire) => {
  for await (const line of createInterface(process.stdin)) {
    const [workload, tasks, seconds] = line.split(' ')
    await measure(acquire, workloads[workload], Number(tasks), Number(seconds))
  }

  // The open connections would keep the process running.
  process.exit()
})
