// Acquires a lock, prints its fencing token and releases it.

import { Client } from 'fairlock'

const client = new Client()
await client.withLock('order:42', { waitMs: 5_000 }, async (lock) => {
  console.log(`acquired order:42 with token ${lock.token}`)
})
console.log('released order:42')
