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
  waitForText,
} from './browser.mjs'
import { Client } from './support.mjs'

// Starts a server on which each user has the passwords `new-NAME` and `old-NAME`.
function startWithUsers(t, names) {
  const entry = (name) =>
    `[[user]]\nname = '${name}'\nsecret = ['new-${name}', 'old-${name}']\nkey_prefixes = ['']\n`
  const file = path.join(temporaryDirectory(), 'users.toml')
  writeFileSync(file, names.map(entry).join(''))

  // With `--insecure`, the page needs no admin secret.
  return startSingleNode(t, ['--users-file', file, '--insecure'])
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
  assert.deepEqual(figures, ['1', '0', '1.3 KiB', '0', '0', '1 / 0'])
  const waiting = [markup, '–', '0', '1', '1.3 KiB', '0', '1', '0 / 1']
  assert.deepEqual(await cellsOf(page, markup), waiting)
  await checkLayouts(page, 'users')

  await page.locator('#users a').click()
  await waitForText(page, 'holders', 'user billing')
  assert.deepEqual(problems, [])
})

test('of many users, those with the oldest locks are shown', { timeout: TIMEOUT }, async (t) => {
  const names = Array.from({ length: 150 }, (_, index) => `team-${index}`)
  const server = await startWithUsers(t, names)

  // This is the last name in the server's order.
  const client = await Client.connect(server.address, 'a', 'team-99:new-team-99')
  await client.acquire('stuck')

  const { page } = await open(server)
  await waitForText(page, 'users', 'stuck')
  assert.equal(await page.locator('#users tr').count(), 100)
  assert.match(await text(page, 'users-hint'), /^the 100 with the oldest locks of 151/)
})

test('a server without users has no table of them', { timeout: TIMEOUT }, async (t) => {
  const { page } = await open(await startSingleNode(t))
  await waitForText(page, 'live', 'live')
  assert.ok(await page.locator('#user-list').isHidden())
})
