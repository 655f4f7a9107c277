// Browser tests of what each node's page reports about the other nodes.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import net from 'node:net'
import path from 'node:path'
import { test } from 'node:test'
import {
  TIMEOUT,
  checkLayouts,
  expectBanner,
  freeAddresses,
  open,
  startCluster,
  temporaryDirectory,
  text,
  waitForText,
} from './browser.mjs'
import { Client, LEASE, Server } from './support.mjs'

// These tests start three nodes, and open a page for each.
const SLOW = { timeout: 2 * TIMEOUT }
const USERS = "[[user]]\nname = 'app'\nsecret = 'old'\nkey_prefixes = ['']\n"

// Opens the page of each node, and waits until all are green and the first node is active.
async function openPages(nodes) {
  const pages = await Promise.all(nodes.map(async (node) => (await open(node)).page))
  await waitForText(pages[0], 'cluster-hint', '2 of 2 standbys synced.')
  await expectGreen(pages)
  return pages
}

const expectGreen = (pages) => Promise.all(pages.map((page) => page.locator('#live.on').waitFor()))

// Starts a cluster in which each node has its own users file, which `replaceUsers` rewrites.
async function startWithUsers(t, mode) {
  const dir = temporaryDirectory()
  const secret = path.join(dir, 'secret')
  writeFileSync(secret, 'sesame')

  const usersFile = (index) => path.join(dir, `users-${index}`)
  const options = (index) => {
    writeFileSync(usersFile(index), USERS)
    return ['--users-file', usersFile(index), '--secret-file', secret, '--insecure']
  }
  const nodes = await startCluster(t, mode, { options })
  nodes[0].secret = 'sesame'

  const replaceUsers = (index, users) => {
    writeFileSync(usersFile(index), users)
    nodes[index].process.kill('SIGHUP')
  }
  return { nodes, replaceUsers }
}

for (const mode of ['priority', 'raft']) {
  test(`every page names a node with bad credentials in ${mode} mode`, SLOW, async (t) => {
    const { nodes, replaceUsers } = await startWithUsers(t, mode)
    const pages = await openPages(nodes)

    for (const [users, ownBanner, otherBanner] of [
      [USERS.replace('old', 'new'), 'Different credentials', 'its users, passwords or shared'],
      ['[[user', 'users_file failed to reload', 'a file failed to reload'],
    ]) {
      replaceUsers(2, users)
      await expectBanner(pages[2], 'warning', ownBanner)
      for (const page of pages.slice(0, 2)) {
        await expectBanner(page, 'warning', `on ${nodes[2].address}, ${otherBanner}`)
      }

      // The node's own banner has the words of `fairlock status`.
      const status = await nodes[0].command('status')
      assert.equal(status.code, 1)
      const problem = status.stderr.trim().split(`${nodes[2].address} has a problem: `)[1]
      assert.ok((await text(pages[2], 'banners')).includes(problem.replaceAll('`', '')), problem)

      replaceUsers(2, USERS)
      await expectGreen(pages)
    }
  })
}

const NEEDS_PRLIMIT = { ...SLOW, skip: process.platform !== 'linux' && 'needs prlimit' }
test('the active node shows the failed journals of its standbys', NEEDS_PRLIMIT, async (t) => {
  const nodes = await startCluster(t, 'priority', { options: ['--journal-sync', 'batch'] })
  const [page] = await openPages(nodes)

  // Every write to the journal exceeds a file size limit of 10 bytes.
  const standbys = nodes.slice(1)
  for (const standby of standbys) {
    execFileSync('prlimit', ['--pid', String(standby.process.pid), '--fsize=10:'])
  }
  const client = await Client.connect(nodes[0].address, 'billing')
  client.send(`A order:1 ${LEASE} -`)

  for (const { address } of standbys) {
    await expectBanner(page, 'warning', `on ${address}, its journal writes are failing`)
  }
  await checkLayouts(page, 'other-nodes')
})

test('a standby shows that another node is down', SLOW, async (t) => {
  const nodes = await startCluster(t, 'priority')
  const pages = await openPages(nodes)

  await nodes[2].kill()
  await expectBanner(pages[1], 'warning', `Cannot reach ${nodes[2].address}.`)
})

test('a standby links to an admin port at another offset', { timeout: TIMEOUT }, async (t) => {
  // The client ports ascend, and the admin ports descend.
  const free = await freeAddresses(4)
  const [first, second, ...admins] = free.toSorted()
  admins.reverse()

  const nodes = []
  t.after(() => Promise.all(nodes.map((node) => node.kill())))
  for (const [index, address] of [first, second].entries()) {
    const cluster = ['--cluster-mode=priority', `--peers=${first},${second}`]
    nodes.push(await Server.start([...cluster, '--node', address, '--admin', admins[index]]))
  }

  const { page } = await open(nodes[1])
  await page.locator(`#banners a[href="${nodes[0].page}"]`).click()
  await waitForText(page, 'role', 'active')
})

test('an election does not suggest a recovery', SLOW, async (t) => {
  // A node counts three failure timeouts as an election, which leaves the page time to poll.
  const nodes = await startCluster(t, 'raft', { options: ['--failure-timeout', '3s'] })
  const pages = await openPages(nodes)

  // Without a second voter, the election cannot end before the page has shown it.
  await Promise.all([nodes[0].kill(), nodes[2].kill()])
  await expectBanner(pages[1], 'warning', 'Election in progress')
  assert.doesNotMatch(await text(pages[1], 'main'), /recover|no quorum/i)

  await expectBanner(pages[1], 'critical', 'fairlock recover')
})

test('every node shows a pause of grants', SLOW, async (t) => {
  const nodes = await startCluster(t, 'priority')
  assert.equal((await nodes[0].command('acquire', '--retry-for=30', 'order:1')).code, 0)

  // The power fails: each node is killed, and finds that its machine has rebooted.
  await Promise.all(nodes.map((node) => node.kill()))
  for (const [index, { options }] of nodes.entries()) {
    const dataDir = options[options.indexOf('--data-dir') + 1]
    writeFileSync(path.join(dataDir, 'running'), 'an earlier boot\n')
    nodes[index] = await Server.start(options)
  }

  for (const node of nodes) {
    const { page } = await open(node)
    await page.locator('.banner.warning', { hasText: 'Grants are paused until' }).waitFor()
  }
})

// Forwards the connections to the address `from` to the address `to`, until the test ends.
function forward(t, from, to) {
  const endpoint = (address) => ({ host: '127.0.0.1', port: Number(address.split(':')[1]) })
  const proxy = net.createServer((inbound) => {
    const outbound = net.connect(endpoint(to))
    inbound.pipe(outbound).pipe(inbound)
    inbound.on('error', () => outbound.destroy())
    outbound.on('error', () => inbound.destroy())
  })
  proxy.listen(endpoint(from))
  t.after(() => proxy.close())
}

test('both nodes show a split brain', SLOW, async (t) => {
  // The nodes reach each other only through proxies. Until those start, both become active.
  const addresses = await freeAddresses(4)
  const proxies = addresses.slice(0, 2)
  const nodes = []
  t.after(() => Promise.all(nodes.map((node) => node.kill())))

  const pages = []
  for (const [index, listen] of addresses.slice(2).entries()) {
    const cluster = ['--cluster-mode=priority', `--peers=${proxies}`, '--discovery-timeout=1s']
    const own = ['--node', proxies[index], '--listen', listen, '--admin', '127.0.0.1:0']
    nodes.push(await Server.start([...cluster, ...own]))

    const { page } = await open(nodes[index])
    await expectBanner(page, 'warning', 'becomes active too, which is a split brain')
    await (await Client.connect(listen, `client-${index}`)).acquire('order:1')
    pages.push(page)
  }

  for (const [index, node] of nodes.entries()) forward(t, proxies[index], node.address)
  for (const page of pages) await expectBanner(page, 'critical', 'Two nodes were active until')
  await checkLayouts(pages[0], 'split-brain')

  // The loser of the conflict was not evicted.
  for (const node of nodes) {
    const { page } = await open(node, { fragment: '#key=order:1' })
    await waitForText(page, 'holders', 'outranked')
  }
})
