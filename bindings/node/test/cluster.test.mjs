// Clusters of embedded servers: failover, and the addresses and options that form a cluster.

import assert from 'node:assert/strict'
import test from 'node:test'
import { Client, Server } from '../index.js'
import { eventually, newClient, waiterCount, waitForWaiters } from './helpers.mjs'

/** Starts a cluster and returns its servers by address, highest priority first. */
async function startCluster(t, size, options) {
  const peers = Array.from({ length: size }, () => Server.freeAddress())
  const nodes = new Map()
  for (const node of peers) nodes.set(node, await Server.start({ peers, node, ...options }))
  t.after(() => Promise.all([...nodes.values()].map((node) => node.kill())))

  await waitForActive(peers[0], { standbys: size - 1 })
  return nodes
}

/** Waits until a node is active with the given number of synced standbys. */
async function waitForActive(address, { standbys }) {
  // The status must come from this node, so the client may not follow a redirect to another.
  const client = new Client({ servers: address, followRedirects: 'listed' })
  await eventually(async () => {
    const status = await client.status()
    return status.role === 'active' && status.standbys.length === standbys
  }, `${address} is active with ${standbys} standbys`)
  await client.close()
}

for (const method of ['stop', 'kill']) {
  test(`a holder and its waiter survive ${method}() of the active node`, async (t) => {
    const nodes = await startCluster(t, 3)
    const peers = [...nodes.keys()]
    const client = newClient(t, peers)
    // This client is given only a standby, and must find the active node by itself.
    const other = newClient(t, peers[2])

    // One client holds the key, and the other waits for it.
    const lock = await client.acquire('order:42')
    assert.deepEqual((await client.status()).peers, peers)

    let granted = false
    const next = other.acquire('order:42').finally(() => {
      granted = true
    })
    await waitForWaiters(client, 'order:42', 1)

    // Take the active node down while both standbys replicate it. The next in priority takes over.
    await waitForActive(peers[0], { standbys: 2 })
    await nodes.get(peers[0])[method]()
    await waitForActive(peers[1], { standbys: 1 })

    // The new active node has the same holder and the same waiter.
    assert.ok(lock.held)
    assert.equal(await waiterCount(client, 'order:42'), 1)
    assert.equal(granted, false)

    // The release passes the key on, with a greater token.
    assert.equal(await lock.release(), true)
    const later = await next
    assert.ok(later.token > lock.token)
    await later.release()
  })

  test(`the queue keeps its order across ${method}() of the active node`, async (t) => {
    // The grace period is generous, so that a busy machine costs no waiter its position.
    const nodes = await startCluster(t, 2, { failoverGraceMs: 30_000 })
    const peers = [...nodes.keys()]
    const holder = newClient(t, peers)
    const lock = await holder.acquire('order:42')

    // Enough waiters that they are unlikely to reconnect in their order by chance.
    const positions = [1, 2, 3, 4, 5, 6]
    const granted = []
    const waiters = []
    for (const position of positions) {
      waiters.push(newClient(t, peers).withLock('order:42', () => granted.push(position)))
      await waitForWaiters(holder, 'order:42', position)
    }

    // Only a grant waits for the standby, which then also has the earlier changes to the queue.
    await holder.withLock('barrier', () => {})
    await nodes.get(peers[0])[method]()
    await waitForActive(peers[1], { standbys: 0 })

    assert.equal(await lock.release(), true)
    await Promise.all(waiters)
    assert.deepEqual(granted, positions)
  })
}

test('freeAddress returns distinct unused addresses', async () => {
  const count = 20 // Arbitrary.
  const addresses = Array.from({ length: count }, () => Server.freeAddress())
  assert.equal(new Set(addresses).size, addresses.length)

  // The first address serves as a sample: no server listens there.
  const client = new Client({ servers: addresses[0], retryForMs: 0 })
  await assert.rejects(client.status(), { code: 'ERR_CONNECTION_FAILED' })
  await client.close()
})

test('invalid cluster options are rejected', async () => {
  const node = Server.freeAddress()
  for (const [options, message] of [
    [{ peers: ['a:1', 'b:1'], node: 'c:1' }, /must be one of `peers` \(a:1,b:1\)/],
    [{ peers: [node, node], node }, /appears twice/],
    [{ node }, /requires `peers`/],
    [{ peers: [node] }, /required when `peers` is set/],
  ]) {
    await assert.rejects(
      Server.start(options),
      (error) => error instanceof RangeError && message.test(error.message),
    )
  }
  await assert.rejects(Server.start({ peers: [1, 2], node }), TypeError)
})
