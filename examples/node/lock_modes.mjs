// Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md).

import { Client } from 'fairlock'

const client = new Client()

const readers = await Promise.all([1, 2].map(() => client.acquire('document', { shared: true })))
const writer = await client.tryAcquire('document')
console.log('two readers, writer admitted:', writer ? 'yes' : 'no')
for (const reader of readers) await reader.release()

const permits = await Promise.all([1, 2].map(() => client.acquire('gpu', { limit: 2 })))
const third = await client.tryAcquire('gpu', { limit: 2 })
console.log('two permits, third admitted:', third ? 'yes' : 'no')
for (const permit of permits) await permit.release()

await client.withLock('memory', { limit: 8, weight: 6 }, async () => {
  console.log(`permits in use: ${(await client.inspect('memory')).heldWeight}`)
})

await client.withLockAll(['account:7', 'account:3'], { waitMs: 5_000 }, (set) => {
  for (const key of set.keys) console.log(`locked ${key} with token ${set.tokenFor(key)}`)
})
