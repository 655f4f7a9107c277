'use strict'

// Runs the instrumented addon in FAIRLOCK_NODE_ADDON under the common workloads. See server.py.

const { Client, Server } = require('../../bindings/node')

const ROUNDS = 6_400

async function work(client, key, rounds) {
  for (let round = 0; round < rounds; round++) {
    await client.withLock(key, (lock) => lock.token)
    const lock = await client.acquire(key, { leaseMs: 30_000, waitMs: 60_000 })
    await lock.renew()
    await lock.release()
  }
}

async function main() {
  const server = await Server.start({ listen: '127.0.0.1:0' })
  const client = new Client(server.address)

  await work(client, 'single', ROUNDS)

  const keys = Array.from({ length: 16 }, (_, n) => `set:${n}`)
  for (let round = 0; round < ROUNDS / 16; round++) await client.withLockAll(keys, () => {})

  // Two tasks contend for each key.
  const tasks = Array.from({ length: 64 }, (_, n) => work(client, `k:${n >> 1}`, ROUNDS / 16))
  await Promise.all(tasks)

  await client.close()
  await server.stop()
}

main()
