// Browser tests of the admin page's table of users.
import assert from 'node:assert/strict'
import { writeFileSync } from 'node:fs'
import path from 'node:path'
import { test } from 'node:test'
import {
  TIMEOUT,
  checkLayouts,
  open,
  startSingleNode,
  temporaryDirectory,
  text,
  tokenOf,
  waitForText,
} from './browser.mjs'
import { Client, LEASE } from './support.mjs'

// Starts a server on which each user has the passwords `new-NAME` and `old-NAME`.
function startWithUsers(t, names) {
  const entry = (name) =>
    `[[user]]\nname = '${name}'\nsecret = ['new-${name}', 'old-${name}']\nkey_prefixes = ['']\n`
  const file = path.join(temporaryDirectory(), 'users.toml')
  writeFileSync(file, names.map(entry).join(''))

  // With `--insecure`, the page needs no admin secret.
  return startSingleNode(t, ['--users-file', file, '--insecure', '--max-memory=8MiB'])
}

const cellsOf = (page, name) =>
  page.locator('#users tr', { hasText: name }).locator('td').allTextContents()

test('the table shows each user, and links to its oldest lock', { timeout: TIMEOUT }, async (t) => {
  const markup = '<b>search</b>'
  const server = await startWithUsers(t, ['billing', markup])

  // One user holds a key. The other's first wait for it times out, and its second stays.
  const holder = await Client.connect(server.address, 'a', 'billing:new-billing')
  await holder.acquire('order:1')
  const waiter = await Client.connect(server.address, 'b', `${markup}:old-${markup}`)
  await waiter.request('A order:1 30 0.001')
  waiter.enqueue('order:1')
  await waiter.request('P')

  const { page, problems } = await open(server)
  await waitForText(page, 'users', 'order:1')
  const [name, oldest, ...figures] = await cellsOf(page, 'billing')
  assert.equal(name, 'billing')
  assert.match(oldest, /^order:1held for \d/)
  assert.deepEqual(figures, ['1', '0', '1.3 KiBof 4 MiB', '0', '0', '0', '1 / 0'])
  const waiting = [markup, '–', '0', '1', '1.3 KiBof 4 MiB', '0', '0', '1', '0 / 1']
  assert.deepEqual(await cellsOf(page, markup), waiting)
  await checkLayouts(page, 'users')

  await page.locator('#users').getByRole('link', { name: 'order:1' }).click()
  await waitForText(page, 'holders', 'user billing')
  assert.deepEqual(problems, [])
})

test("a user's name leads to its locks", { timeout: TIMEOUT }, async (t) => {
  const server = await startWithUsers(t, ['b&ill#ing', 'shop'])
  const billing = await Client.connect(server.address, 'a', 'b&ill#ing:new-b&ill#ing')
  const shop = await Client.connect(server.address, 'b', 'shop:new-shop')

  // The keys share a prefix. On the shared one, billing is not the oldest holder.
  const keys = (name, length) => Array.from({ length }, (_, index) => `invoice:${name}${index}`)
  await shop.acquireAll(keys('s', 450))
  await billing.acquireAll(keys('b', 47))
  for (const client of [shop, billing]) await client.request(`A ledger ${LEASE} - mode=shared`)

  const { page, problems } = await open(server)
  await page.getByRole('link', { name: 'b&ill#ing' }).click()
  await waitForText(page, 'found', '48 locks')
  assert.equal(await text(page, 'results-title'), 'Keys held by b&ill#ing')
  assert.match(await text(page, 'locks'), /ledger/)
  assert.doesNotMatch(await text(page, 'locks'), /shop/)

  // The other user's locks take three pages.
  await page.goto(`${server.page}#user=shop`)
  for (const count of [200, 400]) {
    await waitForText(page, 'found', `A sample of ${count} locks`)
    await page.locator('#more').click()
  }
  await waitForText(page, 'found', 'All 451 locks')
  assert.doesNotMatch(await text(page, 'locks'), /b&ill#ing/)

  // The JSON combines the filter with a prefix.
  const response = await page.request.get(`${server.page}locks.json?user=shop&prefix=led`)
  const { locks } = await response.json()
  assert.deepEqual(
    locks.map(({ key, user }) => [key, user]),
    [['ledger', 'shop']],
  )
  assert.deepEqual(problems, [])
})

test('evictions are counted apart from expirations', { timeout: TIMEOUT }, async (t) => {
  const server = await startWithUsers(t, ['billing'])
  const client = await Client.connect(server.address, 'a', 'billing:new-billing')

  // Both leases run out, but one lock is evicted first. Its lease leaves time for that.
  await client.acquire('crashed', 0.01)
  const grant = await client.request('A stuck 3 -')
  assert.match(await client.request(`R stuck ${tokenOf(grant)} evict=1`), /^R stuck ok/)

  const { page } = await open(server)
  await waitForText(page, 'oldest', 'No locks held.')
  await waitForText(page, 'tiles', '1 total · 1 eviction')
  await waitForText(page, 'users', 'billing')
  const [expired, evicted] = (await cellsOf(page, 'billing')).slice(5)
  assert.deepEqual([expired, evicted], ['1', '1'])
})

test('of many users, those with locks or waiters are shown', { timeout: TIMEOUT }, async (t) => {
  const names = Array.from({ length: 150 }, (_, index) => `team-${index}`)
  const server = await startWithUsers(t, names)
  const connect = (name) => Client.connect(server.address, 'a', `${name}:new-${name}`)

  // More users hold locks than the table shows. The last two in the server's order have the oldest
  // lock and the only waiter.
  await (await connect('team-99')).acquire('stuck')
  const { page } = await open(server)
  await waitForText(page, 'users', 'stuck')
  for (const name of names.slice(0, 20)) await (await connect(name)).acquire(name)
  const waiter = await connect('team-98')
  waiter.enqueue('stuck')

  await waitForText(page, 'users', 'team-98')
  assert.match(await text(page, 'users'), /team-99/)
  assert.equal(await page.locator('#users tr').count(), 15)
  assert.match(await text(page, 'users-hint'), /^15 of 150,/)

  // The clients without a user have done nothing, so they have no row.
  await page.getByRole('button', { name: 'Show all' }).click()
  assert.equal(await page.locator('#users tr').count(), 150)
  assert.doesNotMatch(await text(page, 'users'), /No user/)
})

test('a server without users has no table of them', { timeout: TIMEOUT }, async (t) => {
  const { page } = await open(await startSingleNode(t))
  await waitForText(page, 'live', 'live')
  assert.ok(await page.locator('#user-list').isHidden())
})
