// One candidate in an election. Run it with different names in two terminals, and stop the leader
// with Ctrl+C: the other candidate takes over.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

import { setTimeout as sleep } from 'node:timers/promises'
import { Client, ClientClosed, StaleToken } from 'fairlock'

const name = process.argv[2]
if (!name) {
  console.error('usage: leader_election.mjs NAME')
  process.exit(1)
}

async function lead(lock) {
  console.log(`${name} is the leader`)
  try {
    // The leader's work. The signal aborts it if the lock is lost or the client is closed.
    for (;;) await sleep(1_000, undefined, { signal: lock.lostSignal })
  } catch (error) {
    if (!(error instanceof StaleToken || lock.lostSignal.aborted)) throw error
  } finally {
    console.log(`${name} steps down`)
    await lock.resign()
  }
}

const client = new Client()
// By default these kill the process, which leaves no leader until the lease expires. Closing ends
// the campaign and aborts the leader's work, so that it resigns.
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => client.close())

console.log(`${name} is a candidate`)
try {
  for (;;) {
    // If the leader crashes, the next candidate takes over when the lease expires.
    await lead(await client.election('leader').campaign(name, { leaseMs: 10_000 }))
    await sleep(1_000) // During a partition, the next token can be stale too.
  }
} catch (error) {
  if (!(error instanceof ClientClosed)) throw error
}
