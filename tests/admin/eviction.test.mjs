// Browser tests of evicted locks, and of the command that the page offers for an eviction.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import path from 'node:path'
import { test } from 'node:test'
import { TIMEOUT, checkLayouts, open, startSingleNode, text, waitForText } from './browser.mjs'
import { Client, LEASE } from './support.mjs'

test('an evicted lock shows when its key is free', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)

  // The long texts make the key's view as wide as it gets. `min_hold` is ten hours.
  const client = await Client.connect(server.address, 'worker-'.repeat(18))
  await client.request(`A order:cron ${LEASE} - min_hold=36000 value=${'v'.repeat(200)}`)
  await server.command('evict', 'order:cron')

  const { page, problems } = await open(server)
  await waitForText(page, 'oldest', 'evicted')
  assert.match(await text(page, 'oldest'), /9 h 59 min\s+until free, at most/)

  await page.locator('#oldest a').click()
  await waitForText(page, 'holders', 'evicted')
  assert.match(await text(page, 'holders'), /9 h 59 min\s+until free, at most/)
  assert.doesNotMatch(await text(page, 'main'), /outranked/)
  await checkLayouts(page, 'evicted')
  assert.deepEqual(problems, [])
})

test('the offered command evicts exactly its key', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'billing')
  const { page } = await open(server)
  assert.match(await page.locator('footer').innerText(), /fairlock evict/)

  const PATH = `${path.dirname(process.env.FAIRLOCK_BIN)}:${process.env.PATH}`
  const env = { PATH, FAIRLOCK_SERVERS: server.address }
  const keys = ['order:1', "it's $(echo a) `echo b` *", '--yes', '~', "two\nlines'7", 'café %41']
  for (const key of keys) {
    await client.acquire(key)
    await page.goto(`${server.page}#key=${encodeURIComponent(key)}`)
    await waitForText(page, 'holders', 'held')

    const command = await text(page, 'evict-command')
    execFileSync('bash', ['-c', command], { env, stdio: 'pipe' })
    await waitForText(page, 'holders', 'evicted')
  }

  // No argument can contain NUL, and a free key has no holder to evict.
  await client.acquire('a\0b')
  for (const [key, holders] of [
    ['a%00b', 'held'],
    ['free', 'No holders.'],
  ]) {
    await page.goto(`${server.page}#key=${key}`)
    await waitForText(page, 'holders', holders)
    assert.ok(await page.locator('#evict').isHidden(), key)
  }
})
