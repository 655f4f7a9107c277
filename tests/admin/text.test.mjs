// Browser tests of how the admin page displays keys, names and values.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import {
  SCREEN,
  TIMEOUT,
  checkLayouts,
  open,
  search,
  startSingleNode,
  text,
  waitForText,
} from './browser.mjs'
import { Client, LEASE, encode } from './support.mjs'

const LONG_KEY = 'prod:tenant:5b1e7c52-9d0a-4f6e-8c3b-2a7d94e1f0c6:inventory:sku-1138'
const LONG_NAME = 'checkout-api-7d9f8b6c5d-x2k4q.checkout.production.svc.cluster.local:12345'
const LONG_VALUE = String.raw`{"job":"nightly-export",  "host":"worker-17.example.com","path":"C:\\exports\\2027","started":"2027-01-08T02:00:00Z","attempt":3}`

// Starts a server on which a key has a holder and a waiter, all with long text.
async function startWithLongText(t) {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, LONG_NAME)
  await client.request(`A ${LONG_KEY} ${LEASE} - limit=1 value=${encode(LONG_VALUE)}`)
  client.send(`A ${LONG_KEY} ${LEASE} 0 limit=1`)
  return server
}

// Searches for `query`, and returns the first key that is listed.
async function findFirst(page, query) {
  await page.goto(`${page.url().split('#')[0]}#`)
  await page.locator('#results').waitFor({ state: 'hidden' })
  await search(page, query)

  // The hidden results still have the text of the previous search.
  await page.locator('#results').waitFor({ state: 'visible' })
  await waitForText(page, 'found', 'Open')
  return page.locator('#locks td').first().textContent()
}

test(
  "a key's view shows whole values and names, which can be copied",
  { timeout: TIMEOUT },
  async (t) => {
    const server = await startWithLongText(t)
    const { page } = await open(server, { fragment: `#key=${LONG_KEY}` })
    await waitForText(page, 'holders', LONG_NAME)
    await waitForText(page, 'waiters', LONG_NAME)

    // A selection of the value is exact, and survives a refresh of its row.
    await page.locator('#holders .lock-value').selectText()
    const row = await text(page, 'holders')
    await page.waitForFunction((row) => document.getElementById('holders').innerText !== row, row)
    assert.equal(await page.evaluate(() => getSelection().toString()), LONG_VALUE)
    await checkLayouts(page, 'long-value')
  },
)

test('fits a window between a phone and a desktop', { timeout: TIMEOUT }, async (t) => {
  const server = await startWithLongText(t)
  const { page: overview } = await open(server)
  await waitForText(overview, 'oldest', LONG_KEY)
  const { page: key } = await open(server, { fragment: `#key=${LONG_KEY}` })
  await waitForText(key, 'holders', 'checkout-api')

  // These include both sides of the style's breakpoints.
  for (const width of [561, 600, 620, 621, 799, 800, 1050, 1051]) {
    for (const page of [overview, key]) {
      await page.setViewportSize({ ...SCREEN, width })
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width)
    }

    // 120 px hold about 15 characters.
    for (const column of [0, 4]) {
      const cell = await key.locator('#holders td').nth(column).boundingBox()
      assert.ok(cell.width >= 120, `column ${column} at ${width} px has ${cell.width} px`)
    }
  }
})

test('text reads as in inspect, and a copy of it is found', { timeout: 2 * TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'DOMAIN\\svc')
  const { page, problems } = await open(server)

  for (const key of ['C:\\jobs\\nightly', "it's 100%", '\u202eé 100%', 'two\nlines\u00a0']) {
    await client.request(`A ${encode(key)} ${LEASE} - value=${encode(key)}`)

    // `inspect` prints the key as a shell argument, and the same text as a value without quotes.
    const { stdout } = await server.command('inspect', key)
    const [, argument] = stdout.match(/^(.*) is held$/m)
    const [, shown] = stdout.match(/^value +(.*)$/m)
    assert.equal(await findFirst(page, argument), shown)
    assert.equal(await findFirst(page, shown), shown)

    await page.locator('#locks a').click()
    await waitForText(page, 'holders', 'DOMAIN\\svc')
    assert.equal(await text(page, 'queue-key'), shown)
    assert.equal(await page.locator('#holders .lock-value').innerText(), shown)
  }
  assert.deepEqual(problems, [])
})

test('marks escapes, unlike text that looks like them', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'anybody')

  // Two keys that need escaping, and two that look like their escaped forms. The last key is the
  // bytes ff and 00, which are not valid UTF-8, and an é.
  await client.acquireAll(['\u202ex', '%E2%80%AEx', '%FF%00é'])
  client.socket.write(Buffer.from(`A \xff%00\xc3\xa9 ${LEASE} -\n`, 'latin1'))
  assert.match(await client.receive(), /^A /)

  // A search finds both keys of a pair.
  const { page } = await open(server)
  for (const [shown, marked] of [
    ['%E2%80%AEx', '<mark>%E2%80%AE</mark>x'],
    ['%FF%00é', '<mark>%FF%00</mark>é'],
  ]) {
    await findFirst(page, shown)
    const listed = await page
      .locator('#locks a')
      .evaluateAll((links) => links.map((a) => a.innerHTML))
    assert.deepEqual(listed, [shown, marked])
  }
})

test('keeps joined emoji whole', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'anybody')
  const technologist = '👩\u200d💻'
  await client.acquireAll([technologist, 'a\u200db'])

  // Outside an emoji, the joiner is invisible, so it is escaped.
  const { page } = await open(server)
  await waitForText(page, 'oldest', technologist)
  await waitForText(page, 'oldest', 'a%E2%80%8Db')
  assert.equal(await findFirst(page, technologist), technologist)
})
