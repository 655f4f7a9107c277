// Client behaviour when the server process (FAIRLOCK_BIN) is killed and restarted.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'
import test from 'node:test'
import { eventually, newClient, newKey, rejection, waiterCount } from './helpers.mjs'

const skip = process.env.FAIRLOCK_BIN ? false : 'FAIRLOCK_BIN is not set'

async function spawnServer(t, listen = '127.0.0.1:0') {
  const child = spawn(process.env.FAIRLOCK_BIN, ['--listen', listen, '--ephemeral'], {
    stdio: ['ignore', 'pipe', 'ignore'],
  })
  t.after(() => child.kill('SIGKILL'))
  for await (const line of createInterface({ input: child.stdout })) {
    const address = /^listening on (\S+)/.exec(line)?.[1]
    if (address)
      return {
        address,
        kill: () => {
          child.kill('SIGKILL')
          return once(child, 'exit')
        },
      }
  }
  assert.fail('the server exited during startup')
}

test('the client reports a crash and reconnects', { skip }, async (t) => {
  const first = await spawnServer(t)
  const client = newClient(t, first, { connectTimeoutMs: 300 })
  const key = newKey()
  const lock = await client.acquire(key, { leaseMs: 2_000, keepAlive: true })
  const { lostSignal } = lock
  let lostAt
  lostSignal.addEventListener('abort', () => {
    lostAt = performance.now()
  })
  const waiting = rejection(client.acquire(key))
  await eventually(async () => (await waiterCount(client, key)) === 1)
  const start = performance.now()
  await first.kill()
  assert.equal((await waiting).code, 'ERR_CONNECTION_FAILED')
  assert.equal((await rejection(client.tryAcquire(key))).code, 'ERR_CONNECTION_FAILED')
  await eventually(() => lostSignal.aborted)
  assert.ok(lostAt - start < 3_000, `reported after ${lostAt - start} ms`)
  assert.match(lostSignal.reason.reason, /^(unconfirmed|expired)$/)
  assert.equal(lock.held, false)

  await spawnServer(t, first.address)
  const again = await eventually(() => client.tryAcquire(key).catch(() => null))
  assert.ok(again.token > lock.token, 'tokens increase across restarts')
  assert.equal(await again.release(), true)
  assert.equal(await lock.release(), false)
})

test('retryForMs spans a restart', { skip }, async (t) => {
  const first = await spawnServer(t)
  const client = newClient(t, first, { connectTimeoutMs: 300, retryForMs: 20_000 })
  await client.withLock(newKey(), () => {})
  await first.kill()
  const waiting = client.acquire(newKey())
  await spawnServer(t, first.address)
  await (await waiting).release()
})
