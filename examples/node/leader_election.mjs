// Elects a leader. The other candidates wait, and take over in the order of their campaigns.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

import { setTimeout as sleep } from 'node:timers/promises'
import { Client, ClientClosed } from 'fairlock'

function campaign(client, name) {
  // If the leader crashes, the next candidate takes over when the lease expires.
  return client.election('leader').campaign(name, { leaseMs: 10_000 })
}

async function lead(name, lock, workMs) {
  console.log(`${name} is the leader`)
  try {
    // The leader's work. The signal aborts it if the lock is lost or the client is closed.
    await sleep(workMs, undefined, { signal: lock.lostSignal })
    console.log(`${name} steps down`)
  } catch (error) {
    if (!lock.lostSignal.aborted) throw error
    console.log(`${name} lost the lock`)
  } finally {
    await lock.resign()
  }
}

const alpha = new Client()
const beta = new Client()
const close = () => Promise.all([alpha.close(), beta.close()])

// By default these kill the process, which leaves no leader until the lease expires. Closing ends
// the campaigns and aborts the leader's work, so that it resigns.
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, close)

try {
  // Let alpha win, so that the output is deterministic.
  const alphaLock = await campaign(alpha, 'alpha')
  await Promise.all([
    lead('alpha', alphaLock, 1_250),
    campaign(beta, 'beta').then((betaLock) => lead('beta', betaLock, 50)),
  ])
} catch (error) {
  if (!(error instanceof ClientClosed)) throw error
}
await close()
