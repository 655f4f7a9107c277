// Browser tests of the admin page. The HTTP API is tested in server/tests/cli/admin.
import assert from 'node:assert/strict'
import { mkdtempSync, rmSync } from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import { after, before, test } from 'node:test'
import { pathToFileURL } from 'node:url'
import { Client, Server } from './support.mjs'

const { chromium } = await import(pathToFileURL(process.env.FAIRLOCK_PLAYWRIGHT))
const TIMEOUT = 30_000
const HOSTILE = [
  '<img src=x onerror="window.injected = 1">', '</script><script>window.injected = 2</script>', '"><svg onload=injected=3>',
  '\u202egnp.exe', 'a\0b\r\nc', '{{nonce}}', 'x'.repeat(255), '${injected = 4}', 'javascript:injected=5', '🔒 café',
]
let context
const contexts = []

async function browse(options = {}) {
  const dir = mkdtempSync(path.join(os.tmpdir(), 'fairlock-browser-'))
  const flags = ['--no-sandbox', '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync']
  const browser = await chromium.launchPersistentContext(dir, { executablePath: process.env.FAIRLOCK_CHROMIUM, headless: true, args: flags, ...options })
  browser.setDefaultTimeout(TIMEOUT)
  contexts.push([browser, dir])
  return browser
}
before(async () => { context = await browse({ viewport: { width: 1180, height: 900 } }) }, { timeout: TIMEOUT })
after(async () => {
  for (const [browser, dir] of contexts) {
    await browser.close()
    rmSync(dir, { recursive: true, force: true })
  }
})

// Opens the page and records console output, errors, dialogs and cross-origin requests.
async function open(server, within = context, url = server.page) {
  const page = await within.newPage()
  const problems = []
  page.on('console', (message) => problems.push(`console: ${message.text()}`))
  page.on('pageerror', (error) => problems.push(`error: ${error}`))
  page.on('dialog', (dialog) => { problems.push(`dialog: ${dialog.message()}`); dialog.dismiss() })
  page.on('request', (request) => {
    const { origin, protocol } = new URL(request.url())
    if (protocol !== 'data:' && origin !== new URL(server.page).origin) problems.push(`request: ${request.url()}`)
  })
  await page.goto(url)
  return { page, problems }
}
const text = (page, id) => page.locator(`#${id}`).innerText()
const waitForText = (page, id, expected) => page.waitForFunction(([id, expected]) => document.getElementById(id).innerText.includes(expected), [id, expected])
const tile = (page, name) => page.locator('.tile', { hasText: name }).locator('.value')

test('shows live locks and queues', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const holder = await Client.connect(server.address, 'billing on host-1')
  await holder.acquire('order:1')
  await holder.acquire('order:2')
  const waiter = await Client.connect(server.address, 'billing on host-2')
  waiter.enqueue('order:2')
  const { page, problems } = await open(server)
  await waitForText(page, 'live', 'live')
  assert.equal(await text(page, 'role'), 'active')
  assert.equal(await text(page, 'node'), server.address)
  assert.equal(await text(page, 'cluster-hint'), 'Single node.')
  await waitForText(page, 'oldest', 'billing on host-1')
  assert.match(await text(page, 'oldest'), /order:1[^]*127\.0\.0\.1:\d+[^]*(\d s|\d ms)[^]*9 min \d+ s/)
  await waitForText(page, 'queues', 'order:2')
  assert.equal(await tile(page, 'Keys held').innerText(), '2')
  assert.equal(await tile(page, 'Requests waiting').innerText(), '1')

  await holder.acquire('order:3')
  await page.waitForFunction(() => [...document.querySelectorAll('.tile')].some((tile) => tile.innerText.includes('Keys held\n3')))
  await page.fill('#prefix', 'order:')
  await page.keyboard.press('Enter')
  await waitForText(page, 'found', '3 locks, as of')
  await page.locator('#locks button', { hasText: 'order:2' }).click()
  await waitForText(page, 'waiters', 'billing on host-2')
  waiter.close()
  await waitForText(page, 'waiters', 'No waiters.')
  await page.locator('#close').click()
  assert.equal(await page.locator('#queue').isHidden(), true)
  assert.deepEqual(problems, [])
  holder.close()
})

test('pages through the holders of a semaphore', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const client = await Client.connect(server.address, 'trainer')
  t.after(() => client.close())
  for (let job = 1; job <= 51; job++) await client.request(`A gpu 600 - limit=51 value=<i>${job}</i>`)
  client.send('A gpu 600 0 limit=51')
  const { page, problems } = await open(server)
  await page.locator('#search button').click()
  await waitForText(page, 'locks', '51 holders')
  await page.locator('#locks button').click()
  await waitForText(page, 'waiters', 'permit (limit 51)')
  assert.equal(await page.locator('#holders tr').count(), 50)
  await page.getByText('Next page').click()
  await waitForText(page, 'holders', '<i>51</i>')
  await page.getByText('First page').click()
  await waitForText(page, 'holders', '<i>1</i>')
  assert.deepEqual(problems, [])
})

test('renders hostile keys and names as text', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  for (const hostile of HOSTILE) {
    const client = await Client.connect(server.address, Buffer.from(hostile).subarray(0, 128).toString())
    await client.acquire(hostile)
    client.enqueue(hostile)
    t.after(() => client.close())
  }
  const { page, problems } = await open(server)
  await waitForText(page, 'live', 'live')
  const shown = HOSTILE.map((key) => key.replace(/[\0\r\n\u202e]/g, (char) => `\\u{${char.codePointAt(0).toString(16)}}`))
  const elided = shown.map((key) => key.length > 100 ? `${key.slice(0, 79)}…${key.slice(-20)}` : key)
  const inList = (id) => page.waitForFunction(([id, keys]) => {
    const texts = [...document.querySelectorAll(`#${id} button.key`)].map((button) => button.textContent)
    return keys.every((key) => texts.includes(key))
  }, [id, elided])
  await inList('oldest')
  await inList('queues')
  await page.locator('#search button').click()
  await inList('locks')
  for (const [at, key] of shown.entries()) {
    await page.locator('#locks button.key').getByText(elided[at], { exact: true }).click()
    await page.waitForFunction((key) => document.getElementById('queue-key').textContent === key, key)
    await waitForText(page, 'queue-count', '1 request')
  }
  const found = await page.evaluate(() => ({
    injected: window.injected, images: document.images.length, scripts: document.scripts.length,
    handlers: [...document.querySelectorAll('*')].filter((one) => [...one.attributes].some(({ name }) => name.startsWith('on'))).length,
    wide: document.documentElement.scrollWidth > window.innerWidth,
  }))
  assert.deepEqual(found, { injected: undefined, images: 0, scripts: 1, handlers: 0, wide: false })
  assert.deepEqual(problems, [])
  // The Content Security Policy blocks scripts even if one is injected.
  await page.evaluate(() => {
    const script = document.createElement('script')
    script.textContent = 'window.injected = 6'
    document.body.append(script)
    document.body.insertAdjacentHTML('beforeend', '<b onclick="window.injected = 7" id="bait">x</b>')
    document.getElementById('bait').click()
  })
  assert.equal(await page.evaluate(() => window.injected), undefined)
})

test('escapes keys unambiguously', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const client = await Client.connect(server.address, 'anybody')
  t.after(() => client.close())
  for (const key of ['\u202ex', '\\u{202e}x', 'hex ff00', '\\hex{ff00}']) await client.acquire(key)
  client.socket.write(Buffer.from('A \xff%00 600 -\n', 'latin1'))
  assert.match(await client.receive(), /^A /)
  const { page } = await open(server)
  const expected = ['\\u{202e}x', '\\\\u{202e}x', 'hex ff00', '\\\\hex{ff00}', '\\hex{ff00}'].sort()
  await page.waitForFunction((expected) => {
    const texts = [...document.querySelectorAll('#oldest button.key')].map((button) => button.textContent).sort()
    return JSON.stringify(texts) === JSON.stringify(expected)
  }, expected)
})

test('reports an unreachable server and recovers', { timeout: TIMEOUT }, async (t) => {
  let server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const { page } = await open(server)
  await waitForText(page, 'live', 'live')
  await server.kill()
  await waitForText(page, 'live', 'unreachable')
  assert.equal(await text(page, 'role'), 'was active')
  assert.equal(await page.title(), `unreachable · ${server.address} · fairlock`)
  assert.match(await text(page, 'error'), /cannot be reached \(connection failed\)\. Last updated at/)
  server = await Server.start(['--listen', server.address, '--admin', server.admin])
  await waitForText(page, 'live', 'live')
  assert.equal(await page.locator('#error').isHidden(), true)
})

test('distinguishes HTTP and rendering errors from an outage', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const { page } = await open(server)
  for (const [response, expected] of [
    [{ status: 503, json: { error: 'busy' } }, /could not be updated \(HTTP 503: busy\)/],
    [{ json: {} }, /could not be updated \(.*undefined/],
  ]) {
    await waitForText(page, 'live', 'live')
    await page.route('**/status.json', (route) => route.fulfill(response))
    await waitForText(page, 'live', 'error')
    assert.match(await text(page, 'error'), expected)
    await page.unrouteAll()
  }
})

test('stops polling while hidden', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'])
  t.after(() => server.kill())
  const { page } = await open(server)
  await waitForText(page, 'live', 'live')
  const hide = (hidden) => page.evaluate((hidden) => {
    Object.defineProperty(document, 'hidden', { configurable: true, get: () => hidden })
    document.dispatchEvent(new Event('visibilitychange'))
  }, hidden)
  await hide(true)
  await waitForText(page, 'live', 'paused')
  // Let an in-flight request finish, then watch for three polling intervals.
  await page.waitForTimeout(500)
  let asked = 0
  page.on('request', () => { asked += 1 })
  await page.waitForTimeout(3000)
  assert.equal(asked, 0)
  await hide(false)
  await waitForText(page, 'live', 'live')
})

test('works with Basic authentication', { timeout: TIMEOUT }, async (t) => {
  const server = await Server.start(['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0'], { FAIRLOCK_ADMIN_SECRET: 'open sesame' })
  t.after(() => server.kill())
  const known = await browse({ httpCredentials: { username: 'anybody', password: 'open sesame' } })
  const { page } = await open(server, known)
  await waitForText(page, 'live', 'live')
})

test('shows the quorum in Raft mode', { timeout: TIMEOUT }, async (t) => {
  const addresses = await freeAddresses(3)
  const dir = mkdtempSync(path.join(os.tmpdir(), 'fairlock-raft-'))
  const nodes = []
  t.after(async () => {
    await Promise.all(nodes.map((node) => node.kill()))
    rmSync(dir, { recursive: true })
  })
  for (const [index, address] of addresses.entries()) {
    nodes.push(await Server.start(['--cluster-mode', 'raft', '--peers', addresses.join(), '--node', address,
      '--data-dir', path.join(dir, String(index)), '--admin', '127.0.0.1:0']))
  }
  const { page, problems } = await open(nodes[0])
  await waitForText(page, 'cluster-hint', 'Raft mode, 3 voters: 2 of 2 standbys synced.')
  await Promise.all([nodes[1].kill(), nodes[2].kill()])
  await waitForText(page, 'cluster-hint', 'quorum')
  assert.deepEqual(problems, [])
})

test('shows a cluster at each viewport size and colour scheme', { timeout: 2 * TIMEOUT }, async (t) => {
  const addresses = await freeAddresses(3)
  const nodes = []
  t.after(() => Promise.all(nodes.map((node) => node.kill())))
  for (const address of addresses) {
    nodes.push(await Server.start(['--peers', addresses.join(), '--node', address, '--admin', '127.0.0.1:0']))
  }
  const { page, problems } = await open(nodes[0])
  await waitForText(page, 'cluster-hint', '2 of 2 standbys synced.')
  const stop = await load(addresses[0])
  t.after(stop)
  // Wait until the charts have data.
  await page.waitForFunction(() => (document.querySelector('.tile path.line').getAttribute('d') ?? '').split('L').length > 12)
  const dir = process.env.FAIRLOCK_SCREENSHOTS
  for (const [device, size] of [['screen', { width: 1180, height: 900 }], ['phone', { width: 375, height: 800 }]]) {
    for (const colorScheme of ['light', 'dark']) {
      await page.setViewportSize(size)
      await page.emulateMedia({ colorScheme })
      const wide = await page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth)
      assert.ok(wide <= 0, `${device}: ${wide} too wide`)
      const background = await page.evaluate(() => getComputedStyle(document.body).backgroundColor.match(/\d+/g).map(Number))
      assert.equal(background.every((part) => part > 128), colorScheme === 'light')
      await page.screenshot({ path: path.join(dir, `admin-${device}-${colorScheme}.png`), fullPage: true })
    }
  }
  await nodes[2].kill()
  await page.waitForFunction(() => [...document.querySelectorAll('#nodes tr')].some((row) => row.innerText.includes('down')))
  await waitForText(page, 'cluster-hint', '1 of 2 standbys synced.')
  assert.deepEqual(problems, [])
  const { page: other } = await open(nodes[1])
  await waitForText(other, 'role', 'standby')
  await waitForText(other, 'cluster-hint', `${addresses[0]} is active.`)
  assert.match(await other.locator('.tile', { hasText: 'Requests waiting' }).innerText(), /replicated/)
})

// Starts clients that contend for a few keys. Returns a function that stops them.
async function load(address) {
  const keys = ['order:4711', 'order:4712', 'invoice:2026-11', 'nightly-report', 'ledger:eur', 'ledger:usd']
  const clients = []
  let running = true
  const keeper = await Client.connect(address, 'backup@db-1')
  clients.push(keeper)
  await keeper.acquire('backup:db-1')
  await keeper.acquire('leader:scheduler', 30)
  const worker = async (number) => {
    const client = await Client.connect(address, `worker-${number}@app-${number % 3}`)
    clients.push(client)
    while (running) {
      const key = keys[Math.floor(keys.length * Math.random() ** 2)]
      const reply = await client.request(`A ${key} 30 60`)
      const token = reply?.split(' ')[2]
      if (token === undefined) return
      await new Promise((resolve) => setTimeout(resolve, 20 * Math.random()))
      if (await client.request(`R ${key} ${token}`) === undefined) return
    }
  }
  for (let number = 0; number < 24; number += 1) worker(number).catch(() => {})
  return () => {
    running = false
    clients.forEach((client) => client.close())
  }
}

// Returns unused addresses. They are bound simultaneously so that they are distinct.
async function freeAddresses(count) {
  const { createServer } = await import('node:net')
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'))
  await Promise.all(servers.map((server) => new Promise((resolve) => server.once('listening', resolve))))
  const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`)
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))))
  return addresses
}
