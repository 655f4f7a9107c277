// The Node.js benchmark client. tests/bench/workers.py describes its arguments, commands and
// replies. Packages are found through NODE_PATH.

'use strict'

const { randomUUID } = require('node:crypto')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')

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
    const redis = new (require('ioredis'))(address, options)
    return async (key) => {
      const token = randomUUID()
      await redis.set(key, token, 'PX', 30_000, 'NX')
      return { release: () => redis.call('delex', key, 'IFEQ', token) }
    }
  },

  'ioredis-pipelining': () => libraries.ioredis({ enableAutoPipelining: true }),

  async 'redis-semaphore'() {
    const redis = new (require('ioredis'))(address)
    const { Mutex } = require('redis-semaphore')
    return async (key) => {
      const mutex = new Mutex(redis, key)
      await mutex.acquire()
      return { release: () => mutex.release().then(() => true) }
    }
  },
}

const prefix = `bench:${process.pid.toString(16).padStart(6, '0')}`
// Starts at eight digits, so that all keys have 20 bytes.
let nextKey = 10_000_000

// Times each wait if the tasks contend, and otherwise each pair of an acquire and a release.
async function measure(acquire, contend, tasks, seconds) {
  const start = performance.now()

  async function work() {
    const micros = []
    let before = performance.now()
    do {
      const lock = await acquire(contend ? 'contended' : prefix + nextKey++)
      const granted = contend && performance.now()
      if (contend) await sleep(1)
      if (!(await lock.release())) throw new Error('a lock was not held')

      const now = performance.now()
      micros.push(Math.round(((contend ? granted : now) - before) * 1000))
      before = now
    } while (before - start < seconds * 1000)
    return micros
  }

  const micros = await Promise.all(Array.from({ length: tasks }, work))
  console.log(String((performance.now() - start) / 1000))
  console.log(JSON.stringify(micros))
}

libraries[library]().then(async (acquire) => {
  for await (const line of createInterface(process.stdin)) {
    const [workload, tasks, seconds] = line.split(' ')
    await measure(acquire, workload === 'contend', Number(tasks), Number(seconds))
  }
  process.exit()
})
