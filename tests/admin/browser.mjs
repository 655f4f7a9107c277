// The browser, and the steps that the tests of the page share.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { createServer } from 'node:net'
import os from 'node:os'
import path from 'node:path'
import { after, afterEach, before } from 'node:test'
import { pathToFileURL } from 'node:url'
import { Server } from './support.mjs'

const { chromium } = await import(pathToFileURL(process.env.FAIRLOCK_PLAYWRIGHT))

// Limits each test, and each wait within it, on a busy machine.
export const TIMEOUT = 60_000

export const FREE_PORTS = ['--listen', '127.0.0.1:0', '--admin', '127.0.0.1:0']
export const PHONE = { width: 375, height: 800 }
// The least width at which the tables keep their columns.
export const TABLET = { width: 800, height: 900 }
export const SCREEN = { width: 1180, height: 900 }

// The browser that most tests share, and all browsers with their profile directories.
export let sharedBrowser
const browsers = []

// Starts a browser, which is closed after the last test.
export async function browse(options = {}) {
  const dir = mkdtempSync(path.join(os.tmpdir(), 'fairlock-browser-'))
  const flags = [
    '--no-sandbox',
    '--disable-gpu',
    '--disable-quic',
    '--no-first-run',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync',
  ]
  const browser = await chromium.launchPersistentContext(dir, {
    executablePath: process.env.FAIRLOCK_CHROMIUM,
    headless: true,
    args: flags,
    ...options,
  })
  browser.setDefaultTimeout(TIMEOUT)
  browsers.push({ browser, dir })
  return browser
}

before(
  async () => {
    sharedBrowser = await browse({ viewport: SCREEN })
  },
  { timeout: TIMEOUT },
)

// An open page would keep polling during the later tests. The first one keeps the browser running.
afterEach(() =>
  Promise.all(
    sharedBrowser
      .pages()
      .slice(1)
      .map((page) => page.close()),
  ),
)

after(async () => {
  for (const { browser, dir } of browsers) {
    await browser.close()
    rmSync(dir, { recursive: true, force: true })
  }
})

// Starts a server on free ports, which is killed after the test.
export async function startSingleNode(t, options = [], environment = {}) {
  const server = await Server.start([...FREE_PORTS, ...options], environment)
  t.after(() => server.kill())
  return server
}

// Removed after the last test, when no server writes to it any more.
const temporaryRoot = mkdtempSync(path.join(os.tmpdir(), 'fairlock-admin-'))
process.on('exit', () => rmSync(temporaryRoot, { recursive: true, force: true }))

export const temporaryDirectory = () => mkdtempSync(path.join(temporaryRoot, 'test-'))

// Starts the first `started` nodes of a cluster of three, which are killed after the test. The
// nodes have separate hosts with the same two ports, so that their pages can link to each other.
// `options` can be a function of the node's index.
export async function startCluster(t, mode, { started = 3, options = [] } = {}) {
  const [port, adminPort] = await freePorts(2)
  const hosts = ['127.0.0.1', '127.0.0.2', '127.0.0.3']
  const peers = hosts.map((host) => `${host}:${port}`).join()

  const nodes = []
  t.after(() => Promise.all(nodes.map((node) => node.kill())))
  for (const [index, host] of hosts.slice(0, started).entries()) {
    const cluster = ['--cluster-mode', mode, '--peers', peers, '--data-dir', temporaryDirectory()]
    const own = ['--node', `${host}:${port}`, '--admin', `${host}:${adminPort}`]
    const extra = typeof options === 'function' ? options(index) : options
    nodes.push(await Server.start([...cluster, ...own, ...extra]))
  }
  return nodes
}

// Opens the page and records console output, errors, dialogs and cross-origin requests.
export async function open(server, { browser = sharedBrowser, fragment = '' } = {}) {
  const page = await browser.newPage()

  const problems = []
  page.on('console', (message) => problems.push(`console: ${message.text()}`))
  page.on('pageerror', (error) => problems.push(`error: ${error}`))
  page.on('dialog', (dialog) => {
    problems.push(`dialog: ${dialog.message()}`)
    dialog.dismiss()
  })
  page.on('request', (request) => {
    const { origin, protocol } = new URL(request.url())
    if (protocol !== 'data:' && origin !== new URL(server.page).origin)
      problems.push(`request: ${request.url()}`)
  })

  await page.goto(server.page + fragment)
  return { page, problems }
}

export const text = (page, id) => page.locator(`#${id}`).innerText()

export const waitForText = (page, id, expected) =>
  page.waitForFunction(
    ([id, expected]) => document.getElementById(id).innerText.includes(expected),
    [id, expected],
  )

// Waits for a banner, and checks that the header has its colour instead of green.
export async function expectBanner(page, level, hasText) {
  await page.locator(`.banner.${level}`, { hasText }).waitFor()
  await page.locator(`#live.${level}`).waitFor()
  await page.locator(`#role.${level}`).waitFor()
}

export async function search(page, query) {
  await page.fill('#prefix', query)
  await page.keyboard.press('Enter')
}

// Checks the layout at three widths, in both colour schemes, and saves a screenshot of each
// combination.
export async function checkLayouts(page, name) {
  for (const [device, size] of [
    ['phone', PHONE],
    ['tablet', TABLET],
    ['screen', SCREEN],
  ]) {
    for (const colorScheme of ['dark', 'light']) {
      await page.setViewportSize(size)
      await page.emulateMedia({ colorScheme })

      // The page does not scroll sideways, and the search form is near the top.
      const overflow = await page.evaluate(
        () => document.documentElement.scrollWidth - window.innerWidth,
      )
      assert.ok(overflow <= 0, `${device}: ${overflow} px too wide`)

      const form = await page.locator('#search').boundingBox()
      assert.ok(form.y < size.height / 2, `${device}: the search is at ${form.y}`)

      // Only the light scheme has a background whose channels are all above half of 255.
      const background = await page.evaluate(() =>
        getComputedStyle(document.body).backgroundColor.match(/\d+/g).map(Number),
      )
      const isLight = background.every((channel) => channel > 128)
      assert.equal(isLight, colorScheme === 'light')

      const file = `admin-${name}-${device}-${colorScheme}.png`
      await page.screenshot({
        path: path.join(process.env.FAIRLOCK_SCREENSHOTS, file),
        fullPage: true,
      })
    }
  }
}

export const tile = (page, name) => page.locator('.tile', { hasText: name }).locator('.value')

// A grant has the form `A KEY TOKEN`.
export const tokenOf = (grant) => grant.split(' ')[2]

// Returns unused ports. They are bound simultaneously so that they are distinct.
export async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'))
  await Promise.all(servers.map((server) => once(server, 'listening')))

  const ports = servers.map((server) => server.address().port)
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))))
  return ports
}

export async function freeAddresses(count) {
  const ports = await freePorts(count)
  return ports.map((port) => `127.0.0.1:${port}`)
}
