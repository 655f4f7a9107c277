// Repeats the features of the Node.js client. tests/bench/interfaces.py describes the commands.

'use strict'

const assert = require('node:assert')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')
const { Client } = require('fairlock')

const FREE = 'free'
const BUSY = 'busy'
const PERMITS = 4

async function release(lock) {
  assert(await lock.release(), 'a lock was not held')
}

async function nest(client, keys, depth) {
  if (depth < keys.length) {
    await client.withLock(keys[depth], () => nest(client, keys, depth + 1))
  }
}

const features = {
  lock: async ({ client }) => release(await client.acquire(FREE)),
  try: async ({ client }) => release(await client.tryAcquire(FREE)),
  refused: async ({ client }) => assert.equal(await client.tryAcquire(BUSY), null),
  shared: async ({ client }) => release(await client.acquire(FREE, { shared: true })),
  permit: async ({ client }) => release(await client.acquire(FREE, { limit: PERMITS })),
  campaign: async ({ client }) => release(await client.election(FREE).campaign('value')),
  leader: async ({ client }) => assert(await client.election(BUSY).leader()),
  inspect: async ({ client }) => assert((await client.inspect(BUSY)).held),
  set: async ({ client, keys }) => release(await client.acquireAll(keys)),
  nested: ({ client, keys }) => nest(client, keys, 0),

  async observe({ client }) {
    const election = client.election(FREE)
    const observer = election.observe()
    assert.equal((await observer.next()).value, null)
    const lock = await election.campaign('value')
    assert((await observer.next()).value)
    await release(lock)
    await observer.return()
  },

  async renew({ client }) {
    const lock = await client.acquire(FREE)
    await lock.renew()
    await release(lock)
  },

  async attach({ client }) {
    const token = (await client.acquire(FREE)).detach()
    await release(await client.attach(FREE, token))
  },

  async evict({ client }) {
    const token = (await client.acquire(FREE)).detach()
    assert(await client.evict(FREE))
    await client.release(FREE, token)
  },

  async force({ client }) {
    const lock = await client.acquire(FREE)
    lock.detach()
    assert(await client.forceRelease(FREE))
  },

  async connect({ url }) {
    await using client = new Client(url)
    await release(await client.acquire(FREE))
  },

  async list({ client, size }) {
    const page = await client.locks({ prefix: `listed:${size}:`, limit: size })
    assert.equal(page.locks.length, size)
  },

  async holders({ client, size }) {
    const holders = await client.holders(`readers:${size}`, { limit: size })
    assert.equal(holders.first.length, size)
  },
}

async function repeat(feature, { client, url, size, millis }) {
  const keys = Array.from({ length: size }, (_, number) => `key:${number}`)
  const end = performance.now() + millis
  let count = 0
  do {
    await feature({ client, url, size, keys })
    count += 1
  } while (performance.now() < end)
  return count
}

async function hold({ client, size, millis }) {
  const start = performance.now()
  const locks = []
  for (let number = 0; number < size; number++) {
    const early = start + (millis * number) / size - performance.now()
    if (early > 0) await sleep(early)
    locks.push(await client.acquire(`held:${process.pid}:${number}`))
  }
  return locks
}

async function main() {
  const clients = new Map()
  let held = []

  for await (const line of createInterface(process.stdin)) {
    const [url, feature, size, seconds] = line.split(' ')
    const client = clients.getOrInsertComputed(url, () => new Client(url))
    const command = { client, url, size: Number(size), millis: seconds * 1000 }

    let count
    if (feature === 'hold') {
      held = await hold(command)
      count = held.length
    } else if (feature === 'held') {
      count = held.filter((lock) => lock.held).length
    } else {
      count = await repeat(features[feature], command)
    }
    console.log(String(count))
  }
}

main()
