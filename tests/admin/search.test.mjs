// Browser tests of the admin page's search.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { TIMEOUT, open, search, startSingleNode, text, tokenOf, waitForText } from './browser.mjs'
import { Client, LEASE } from './support.mjs'

// The page's own constants.
const LOCKS_PER_PAGE = 200
const MAX_KEYS_TO_REFRESH = 10_000

const listedKeys = (page) => page.locator('#locks a').allTextContents()

// Starts a server that holds `order:1` to `order:COUNT`.
async function startWithOrders(t, count) {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'billing')
  await client.acquireAll(Array.from({ length: count }, (_, index) => `order:${index + 1}`))
  return { server, client }
}

test('search results refresh', { timeout: TIMEOUT }, async (t) => {
  const { server, client } = await startWithOrders(t, 1)
  const grant = await client.request(`A order:2 ${LEASE} -`)
  const { page, problems } = await open(server, { fragment: '#prefix=order:' })
  await waitForText(page, 'found', '2 locks')

  await client.request(`R order:2 ${tokenOf(grant)}`)
  await waitForText(page, 'found', '1 lock.')
  assert.deepEqual(await listedKeys(page), ['order:1'])
  await waitForText(page, 'live', 'live')
  assert.ok(await page.locator('#snapshot').isHidden())
  assert.deepEqual(problems, [])
})

test('a search of a large table is a snapshot', { timeout: TIMEOUT }, async (t) => {
  const { server, client } = await startWithOrders(t, MAX_KEYS_TO_REFRESH + 1)
  const { page } = await open(server, { fragment: '#prefix=job:' })
  await waitForText(page, 'live', 'snapshot')
  assert.match(await page.locator('#snapshot:visible').innerText(), /^Snapshot from \d/)

  // Two more polls do not repeat the search.
  await client.acquire('job:1')
  for (let poll = 0; poll < 2; poll++) await page.waitForResponse('**/status.json')
  assert.deepEqual(await listedKeys(page), [])

  await page.getByRole('button', { name: 'Refresh' }).click()
  await waitForText(page, 'locks', 'job:1')
})

test('a sample is called one, and starts with the exact match', { timeout: TIMEOUT }, async (t) => {
  // 1,111 of these keys start with `order:1`.
  const { server } = await startWithOrders(t, 2500)
  const { page, problems } = await open(server)
  await search(page, 'order:1')

  await waitForText(page, 'found', 'A sample of 20')
  await waitForText(page, 'live', 'snapshot')
  const first = await listedKeys(page)
  assert.equal(first[0], 'order:1')

  // Further pages go below the rows that the user has read, and repeat no key.
  for (let pages = 2; pages <= Math.ceil(1111 / LOCKS_PER_PAGE); pages++) {
    await page.getByRole('button', { name: 'More' }).click()
  }
  await waitForText(page, 'found', 'All 1,111 locks')
  const all = await listedKeys(page)
  assert.deepEqual(all.slice(0, first.length), first)
  assert.equal(new Set(all).size, 1111)
  assert.deepEqual(problems, [])
})

test('Back restores the results, the position and the filter', { timeout: TIMEOUT }, async (t) => {
  const count = LOCKS_PER_PAGE + 50
  const { server } = await startWithOrders(t, count)
  const { page } = await open(server, { fragment: '#prefix=order:' })
  await page.getByRole('button', { name: 'More' }).click()
  await waitForText(page, 'found', `All ${count} locks`)
  await page.selectOption('#kind', 'expired')

  // Open a key on the second page. The browser reports a new position with its next frame.
  const key = page.locator('#locks a').nth(LOCKS_PER_PAGE + 10)
  await key.evaluate((link) => link.scrollIntoView({ block: 'center' }))
  await page.evaluate(() => new Promise(requestAnimationFrame))
  const position = await page.evaluate(() => scrollY)
  assert.ok(position > 0)
  await key.click()
  await waitForText(page, 'holder-count', '1 holder')
  assert.equal(await page.inputValue('#kind'), '')

  await page.goBack()
  await page.waitForFunction((position) => scrollY === position, position)
  assert.equal((await listedKeys(page)).length, count)
  assert.equal(await page.inputValue('#kind'), 'expired')
})

test('finds a key that was pasted with spaces around it', { timeout: TIMEOUT }, async (t) => {
  const { server, client } = await startWithOrders(t, 1)
  await client.acquireAll(['night job', 'nightly'])
  await client.acquire('cache:1', 0.001)
  const { page } = await open(server)

  await search(page, ' order:1 ')
  await waitForText(page, 'locks', 'order:1')

  // That includes a key that has only an incident.
  await search(page, 'cache:1 ')
  await waitForText(page, 'locks', 'No matching key is held.')
  await waitForText(page, 'incidents', 'lease expired')

  // A space that is part of a key still counts.
  await search(page, 'night ')
  await waitForText(page, 'locks', 'night job')
  assert.doesNotMatch(await text(page, 'locks'), /nightly/)
})
