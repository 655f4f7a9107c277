// How keys, values and unset options are encoded for the addon, and how its results are decoded.

import assert from 'node:assert/strict'
import test from 'node:test'
import { DEFAULT_LEASE_MS, newClient, newKey, rejection, startServer } from './helpers.mjs'

const MAX_KEY_BYTES = 512

test('keys are compared as bytes', async (t) => {
  const client = newClient(t, await startServer())
  const unusualKeys = [
    'a b',
    'a%20b',
    '\0',
    '\n',
    '\u007f',
    '%',
    '-',
    '#1',
    // The same letter, precomposed and with a combining mark.
    '\u00e4',
    'a\u0308',
    '🔒',
    'key',
    'key ',
    'KEY',
    // Invalid UTF-8.
    Uint8Array.of(0xff, 0xfe),
    Uint8Array.of(0xc3),
    'x'.repeat(MAX_KEY_BYTES),
  ]

  // All of them can be held at once.
  const held = []
  for (const key of unusualKeys) {
    const lock = await client.tryAcquire(key)
    assert.notEqual(lock, null, `${key} collides with another key`)
    assert.deepEqual([...lock.keyBytes], [...Buffer.from(key)])
    assert.equal(lock.key, Buffer.from(key).toString())
    held.push(lock)
  }

  // A string and its UTF-8 bytes are the same key.
  assert.equal(await client.tryAcquire(Buffer.from('\u00e4')), null)
  assert.equal(await client.tryAcquire(Buffer.from('🔒')), null)

  // The listing returns each key byte for byte.
  const hex = (lock) => Buffer.from(lock.keyBytes).toString('hex')
  const { locks } = await client.locks()
  const tokens = new Map(locks.map((lock) => [hex(lock), lock.token]))
  for (const lock of held) assert.equal(tokens.get(hex(lock)), lock.token)

  for (const lock of held) assert.equal(await lock.release(), true)
})

test('string and binary keys match at any length', async (t) => {
  const client = newClient(t, await startServer())

  // A conversion through a fixed-size buffer would truncate a string near a power of two. With
  // letters of 1 to 4 bytes, most of these lengths give about 64, 128, 256 or 512 bytes.
  const lengths = [
    1, 20, 60, 61, 62, 63, 64, 65, 82, 83, 84, 85, 86, 125, 126, 127, 128, 129, 245, 250, 251, 252,
    253, 255, 256, 257, 511, 512,
  ]
  for (const letter of ['k', 'é', '字', '😀']) {
    for (const length of lengths) {
      const text = letter.repeat(length)
      const bytes = new TextEncoder().encode(text)
      if (bytes.length > MAX_KEY_BYTES) continue

      const lock = await client.acquire(text)
      assert.equal((await client.inspect(bytes)).token, lock.token)
      await lock.release()
    }
  }
})

test('ignores undefined options and copies binary keys', async (t) => {
  const client = newClient(t, await startServer())
  const bytes = Buffer.from(newKey())
  const text = bytes.toString()

  const promise = client.acquire(bytes, {
    leaseMs: undefined,
    waitMs: undefined,
    keepAlive: undefined,
    maxHoldMs: undefined,
    onLost: undefined,
    signal: undefined,
  })
  // The caller may reuse its buffer while the call is pending.
  bytes.fill(0)

  const lock = await promise
  assert.equal(lock.key, text)
  assert.equal(lock.leaseMs, DEFAULT_LEASE_MS)
  assert.equal((await client.inspect(text)).token, lock.token)
  await lock.release()
})

test('binary keys and values are reported as text and as bytes', async (t) => {
  const client = newClient(t, await startServer())
  const bytes = Uint8Array.of(0x61, 0xff) // An "a", then a byte that is invalid in UTF-8.
  const election = client.election(bytes)
  await election.campaign(bytes)

  const [held] = (await client.locks()).locks
  const leader = await election.leader()
  const state = await client.inspect(bytes)
  for (const { value, valueBytes } of [held, leader, state]) {
    assert.deepEqual([value, valueBytes], ['a\ufffd', bytes])
  }

  // A past deadline makes the acquire fail at once, with an error that has the key.
  const error = await rejection(client.acquire(bytes, { deadline: 0 }))
  for (const { key, keyBytes } of [held, error]) {
    assert.deepEqual([key, keyBytes], ['a\ufffd', bytes])
  }
})

test('a lock publishes its value', async (t) => {
  const client = newClient(t, await startServer())
  for (const value of ['é', Buffer.from('é')]) {
    const lock = await client.acquire('noted', { value })
    assert.equal((await client.inspect('noted')).value, 'é')
    await lock.release()
  }
  await assert.rejects(client.acquire('noted', { value: 1 }), { name: 'TypeError' })
})
