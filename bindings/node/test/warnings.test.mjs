// The warnings that a process prints about lost locks and failed connections.

import assert from 'node:assert/strict'
import test from 'node:test'
import { newKey, runScript, SHORT_LEASE_MS, startServer } from './helpers.mjs'

const server = await startServer()
const prelude = `
import { Client } from '../index.js'
const client = new Client('${server.address}')
`

test('a lost lock causes a warning, but no unhandled rejection', async () => {
  const result = await runScript(`${prelude}
    const lock = await client.acquire('${newKey()}', { leaseMs: ${SHORT_LEASE_MS} })
    const { lostSignal } = lock
    while (!lostSignal.aborted) await new Promise((resolve) => setTimeout(resolve, 5))
    await client.close()
  `)
  assert.equal(result.code, 0)
  assert.match(result.errors, /FairlockWarning: lock lost: the lease expired/)
})

test('a loss that is found at exit causes a warning', async () => {
  const { errors } = await runScript(`${prelude}
    const lock = await client.acquire('${newKey()}')
    await client.forceRelease(lock.key)

    // The disposal is not awaited, so the event loop never handles its result.
    lock[Symbol.asyncDispose]()
    process.exit()
  `)
  assert.match(errors, /FairlockWarning: lock lost/)
})

test('a node that rejects the login causes a warning', async () => {
  const { errors } = await runScript(`
    import { createServer } from 'node:net'
    import { Client } from '../index.js'

    // The node answers the hello (H) with an error (E) that has the code "auth".
    const node = createServer((socket) => {
      socket.on('error', () => {})
      socket.end('E H - auth no\\n')
    })
    await new Promise((resolve) => node.listen(0, '127.0.0.1', resolve))

    const client = new Client({ servers: '127.0.0.1:' + node.address().port })
    await client.acquire('k').catch(() => {})
    process.exit()
  `)
  assert.match(errors, /FairlockWarning: cannot connect: .*auth/)
})

test('a campaign that reaches no server causes a warning', async () => {
  // A campaign retries forever instead of failing, so the script ends it at the first warning.
  const { errors } = await runScript(`
    import { Client } from '../index.js'

    const client = new Client({ servers: '127.0.0.1:1', retryForMs: 100 })
    process.once('warning', () => client.close())
    await client.election('leader').campaign('me').catch(() => {})
  `)
  assert.match(errors, /FairlockWarning: cannot reach .*127\.0\.0\.1:1/)
})
