// Smoke test of the npm package against the server in FAIRLOCK_SERVERS and an embedded one.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import path from 'node:path'

// Resolves the package from the current directory, not from this file's.
const { Client, Server } = createRequire(path.resolve('index.js'))('fairlock')

async function contend(client) {
  const first = await client.acquire('smoke')
  const waiter = client.acquire('smoke')
  assert.equal(await client.tryAcquire('smoke'), null)

  assert.ok(await first.release())
  const second = await waiter
  assert.ok(second.token > first.token)
  assert.ok(await second.release())
  await client.close()
}

await contend(new Client())

const server = await Server.start()
await contend(new Client(server.address))
await server.stop()

console.log('ok')
