// Runs a scheduled job once, although three workers start it.
//
// The lock keeps the workers from running at the same time, and a completion record makes the
// later ones skip the job. If a worker crashes before it writes the record, the next one runs it.

import { setTimeout as sleep } from 'node:timers/promises'
import { Client } from 'fairlock'

// The completion record. A real job would store it in a database.
let runs = 0

async function worker() {
  const client = new Client()
  await client.withLock('nightly-report', { leaseMs: 10_000, keepAlive: true }, async () => {
    if (runs === 0) {
      console.log('running the report')
      await sleep(50)
      runs += 1
    } else {
      console.log('report already done, skipping')
    }
  })
  await client.close()
}

await Promise.all([worker(), worker(), worker()])
console.log(`runs: ${runs}`)
