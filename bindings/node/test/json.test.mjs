// Converting objects to JSON and printing them, which must not reveal a secret.

import assert from 'node:assert/strict'
import test from 'node:test'
import { inspect } from 'node:util'
import { newClient, newKey, rejection, startServer } from './helpers.mjs'

const server = await startServer()
const roundTrip = (value) => JSON.parse(JSON.stringify(value))

test('a lock can be passed as JSON', async (t) => {
  const client = newClient(t, server)

  // A detached lock stays held. Its JSON has the same token as the JSON of the queries.
  const { key, token } = await client.withLock(newKey(), (lock) => {
    lock.detach()
    return roundTrip(lock)
  })
  const state = await client.inspect(key)
  assert.equal(roundTrip(state).token, token)
  const page = await client.locks({ prefix: key })
  assert.equal(roundTrip(page).locks[0].token, token)

  // `attach` accepts the token as the string that JSON has made of it.
  const attached = await client.attach(key, token)
  assert.equal(await attached.release(), true)

  // The token is now stale, and the error keeps its fields in JSON.
  const error = await rejection(client.attach(key, token))
  const json = roundTrip(error)
  assert.deepEqual([json.name, json.reason, json.key], ['LockLost', 'taken', key])

  // A token must be decimal, although `BigInt` would parse this one.
  await assert.rejects(client.attach(key, '0x1'), /token must be a decimal integer, got "0x1"/)
})

test('the cursor of a page survives JSON', async (t) => {
  const client = newClient(t, server, { namespace: `${newKey()}:` })
  await client.withLockAll(['a', 'b'], async () => {
    const first = roundTrip(await client.locks({ limit: 1 }))
    const second = await client.locks({ after: first.next })

    const keys = [...first.locks, ...second.locks].map(({ key }) => key)
    assert.deepEqual(keys.sort(), ['a', 'b'])
  })
})

test('a URL authenticates and its secret is not shown', async (t) => {
  const { address } = await startServer({ secret: 'hunter2/hunter2/hunter2' })
  const client = newClient(t, `fairlock://:hunter2%2Fhunter2%2Fhunter2@${address}`, {
    namespace: 'app:',
  })
  assert.equal(await client.locked('k'), false)
  assert.deepEqual(roundTrip(client), { servers: [address], namespace: 'app:' })
  assert.doesNotMatch(inspect(client), /hunter2/)
})

test('printing an object shows no secret', async (t) => {
  const secret = 'hunter2-hunter2-hunter2'
  const secured = await startServer({ secret })
  const { address } = secured

  // Collect one object of each class, with the secret given as an option and in a URL.
  const values = [secured]
  for (const client of [
    newClient(t, address, { secret }),
    newClient(t, `fairlock://${secret}@${address}`),
  ]) {
    const election = client.election('e')
    const lock = await client.acquire(newKey())
    values.push(client, election, lock)
  }

  const everything = { showHidden: true, getters: true, depth: null }
  for (const value of values) {
    assert.doesNotMatch(inspect(value, everything), /hunter2/)
    assert.doesNotMatch(inspect(value, { ...everything, customInspect: false }), /hunter2/)
    assert.doesNotMatch(JSON.stringify(value), /hunter2/)
  }
})

test('util.inspect prints a short summary, without the secret', async (t) => {
  const client = newClient(t, server, { name: 'me', secret: 'sesame' })
  assert.equal(inspect(client), `Client { servers: [ '${server.address}' ], name: 'me' }`)

  const lock = await newClient(t, server).acquire('order:42')
  assert.equal(inspect(lock), `Lock { key: 'order:42', token: ${lock.token}n, held: true }`)
  await lock.release()
  assert.equal(inspect(lock), `Lock { key: 'order:42', token: ${lock.token}n, held: false }`)

  // A nested lock is summarized too, and abbreviated beyond the depth limit.
  assert.equal(
    inspect({ one: { lock } }, { breakLength: Infinity }),
    `{ one: { lock: Lock { key: 'order:42', token: ${lock.token}n, held: false } } }`,
  )
  assert.equal(inspect([[lock]], { depth: 1 }), '[ [ [Lock] ] ]')
})
