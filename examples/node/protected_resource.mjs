// Protects a read-modify-write with fencing tokens (docs/fencing.md).
//
// A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
// lock and reads the same value. Then both write, the slow one first. The counter must reject that
// write, or an increment is lost.

import { Client } from 'fairlock'

class StaleToken extends Error {}

// Each method is atomic because it does not await.
class Counter {
  #highest = 0n // Of all holders.
  #highestWriter = 0n // Of exclusive holders.
  #value = 0

  // Readers hold the key together, so only a later writer makes a reader's token stale.
  #record(token, shared) {
    if (token < (shared ? this.#highestWriter : this.#highest)) throw new StaleToken()
    if (token > this.#highest) this.#highest = token
    if (!shared) this.#highestWriter = token
  }

  read(token, { shared = false } = {}) {
    // Step 1: record the token, then read. Earlier holders can no longer write.
    this.#record(token, shared)
    return this.#value
  }

  write(token, value) {
    // Step 2: check the token and write, atomically.
    this.#record(token, false)
    this.#value = value
  }
}

const counter = new Counter()
let accepted = 0

function tryWrite(name, token, value) {
  try {
    counter.write(token, value)
    accepted += 1
    console.log(`${name} write accepted`)
  } catch (error) {
    if (!(error instanceof StaleToken)) throw error
    console.log(`${name} write rejected`)
  }
}

const client = new Client()

const slow = await client.acquire('counter', { leaseMs: 500 })
const slowValue = counter.read(slow.token)
console.log(`slow writer read ${slowValue} with token ${slow.token}`)

// Granted when the slow writer's lease expires.
const fast = await client.acquire('counter', { leaseMs: 30_000 })
const fastValue = counter.read(fast.token)
console.log(`fast writer read ${fastValue} with token ${fast.token}`)

tryWrite('slow', slow.token, slowValue + 1)
tryWrite('fast', fast.token, fastValue + 1)

console.log(`accepted increments: ${accepted}, counter: ${counter.read(fast.token)}`)
await fast.release()
await client.close()
