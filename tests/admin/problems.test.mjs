// Browser tests of what the admin page reports about a node's health.
import assert from 'node:assert/strict'
import { execFileSync, spawnSync } from 'node:child_process'
import { rmSync, writeFileSync } from 'node:fs'
import path from 'node:path'
import { test } from 'node:test'
import {
  TIMEOUT,
  FREE_PORTS,
  checkLayouts,
  expectBanner,
  open,
  startCluster,
  startSingleNode,
  temporaryDirectory,
  text,
  tile,
  tokenOf,
  waitForText,
} from './browser.mjs'
import { Client, LEASE, Server } from './support.mjs'

const MODES = ['priority', 'raft']
// The protocol's limit on a lock's value.
const MAX_VALUE_BYTES = 512

async function expectHealthy(page) {
  await page.locator('#live.on').waitFor()
  assert.equal(await page.locator('.banner').count(), 0)
}

// Starts a cluster, and opens the page of its first node once that is active.
async function openCluster(t, mode, options) {
  const nodes = await startCluster(t, mode, { options })
  const { page } = await open(nodes[0])
  await waitForText(page, 'cluster-hint', '2 of 2 standbys synced.')
  await expectHealthy(page)
  return { nodes, page }
}

// Acquires new keys until the server refuses one, and returns the grants.
async function fillMemory(client) {
  const grants = []
  while (true) {
    const reply = await client.request(
      `A key:${grants.length} ${LEASE} - value=${'x'.repeat(MAX_VALUE_BYTES)}`,
    )
    if (!reply.startsWith('A ')) {
      assert.match(reply, /busy/)
      return grants
    }
    grants.push(reply)
  }
}

for (const [journalSync, level] of [
  [[], 'warning'],
  [['--journal-sync', 'batch'], 'critical'],
]) {
  const options = { timeout: TIMEOUT, skip: process.platform !== 'linux' && 'needs prlimit' }
  test(`a failed journal has a ${level} banner`, options, async (t) => {
    const server = await startSingleNode(t, ['--data-dir', temporaryDirectory(), ...journalSync])
    const { page } = await open(server)
    await expectHealthy(page)

    // Every write to the journal exceeds a file size limit of 10 bytes.
    execFileSync('prlimit', ['--pid', String(server.process.pid), '--fsize=10:'])
    const client = await Client.connect(server.address, 'billing')
    client.send(`A order:1 ${LEASE} -`)
    await expectBanner(page, level, 'Journal failure')

    // The banner has the words of `fairlock status`.
    const status = await server.command('status')
    assert.equal(status.code, 1)
    const [problem] = status.stderr.match(/journal writes are failing.*/)
    assert.ok((await text(page, 'banners')).toLowerCase().includes(problem), problem)
    assert.equal(await page.locator('.banner').count(), 1)
  })
}

for (const mode of MODES) {
  test(
    `shows memory use and a reached max_memory in ${mode} mode`,
    { timeout: TIMEOUT },
    async (t) => {
      const { nodes, page } = await openCluster(t, mode, ['--max-memory', '128KiB'])
      const memory = page.locator('.tile', { hasText: 'Memory' })
      assert.match(await memory.innerText(), /\s\d% of 128 KiB/)

      const client = await Client.connect(nodes[0].address, 'billing')
      const grants = await fillMemory(client)
      await expectBanner(page, 'critical', 'max_memory is reached')
      assert.equal(await text(page, 'live'), 'refusing clients')
      assert.match(await memory.innerText(), /1\d\d KiB\s+1\d\d% of 128 KiB/)

      // Below the limit, the page still reports the recent refusal.
      for (const [index, grant] of grants.slice(0, 50).entries()) {
        await client.request(`R key:${index} ${tokenOf(grant)}`)
      }
      await expectBanner(page, 'warning', 'max_memory refused requests in the last minute')
    },
  )

  test(`a standby shows only what it knows in ${mode} mode`, { timeout: TIMEOUT }, async (t) => {
    const { nodes, page: active } = await openCluster(t, mode)

    // One wait for `turns` has ended, and two requests still wait for `blocked`.
    const client = await Client.connect(nodes[0].address, 'billing')
    await client.acquire('turns', 0.2)
    await client.request(`A turns ${LEASE} 0`)
    await client.acquire('blocked')
    client.enqueue('blocked')
    client.enqueue('blocked')
    await waitForText(active, 'contended', 'blocked')

    // The standby lists the key, its two waiters and its holder's age, and no other figures.
    const { page } = await open(nodes[1])
    await page.waitForFunction(() =>
      /^blocked\s+2\s+[\d.]+ m?s$/.test(document.getElementById('queues').innerText.trim()),
    )
    assert.doesNotMatch(await text(page, 'overview'), /Time waited|last five minutes/)
    for (const name of ['Grants/s', 'Wait p99', 'Failed waits/s', 'Expirations/s']) {
      assert.equal(await tile(page, name).innerText(), '–')
    }
    await checkLayouts(page, `standby-${mode}`)

    await page.locator('#queues-hint').getByRole('link', { name: nodes[0].address }).click()
    await waitForText(page, 'role', 'active')
    await waitForText(page, 'contended', 'blocked')
    assert.ok(await page.locator('#contended').isVisible())
  })
}

test('a reached max_connections has a banner', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t, ['--max-connections', '1'])
  const { page } = await open(server)
  await expectHealthy(page)

  const client = await Client.connect(server.address, 'billing')
  await expectBanner(page, 'critical', 'max_connections (1) is reached')
  await checkLayouts(page, 'refusing')

  // No client was refused, so the banner leaves with the connection.
  client.close()
  await expectHealthy(page)
})

test("a user's reached max_memory has a banner", { timeout: TIMEOUT }, async (t) => {
  const users = path.join(temporaryDirectory(), 'users')
  const user = 'name = "billing"\nsecret = "pw"\nkey_prefixes = ["key:"]\nmax_memory = "64KiB"'
  writeFileSync(users, `[[user]]\n${user}\n`)
  const server = await startSingleNode(t, ['--users-file', users, '--insecure'])

  await fillMemory(await Client.connect(server.address, 'invoices', 'billing:pw'))
  const { page } = await open(server)
  await expectBanner(page, 'warning', "user_max_memory refused a user's requests")
  await expectBanner(page, 'warning', 'user billing has reached its limit')
  await waitForText(page, 'users', 'of 64 KiB')
  await waitForText(page, 'incidents', 'user billing')

  // Any client can read the status, so that names no user.
  server.secret = 'billing:pw'
  const status = await server.command('status')
  assert.equal(status.code, 0)
  assert.match(status.stderr, /has a warning: `user_max_memory` refused/)
  assert.doesNotMatch(status.stderr, /billing/)
})

// A server refuses to start with an expired certificate, so this must outlast a slow start.
const CERTIFICATE_LIFETIME_MS = 5000

// Only `openssl ca` takes an exact time of expiry, and it needs a configuration.
const OPENSSL_CONFIGURATION = `
[ca]
default_ca = own
[own]
database = index
new_certs_dir = .
rand_serial = yes
default_md = sha256
policy = names
x509_extensions = extensions
[names]
commonName = supplied
[extensions]
subjectAltName = IP:127.0.0.1
`

// Starts a server whose certificate expires after `lifetime` milliseconds.
async function startWithCertificate(t, lifetime) {
  const cwd = temporaryDirectory()
  writeFileSync(path.join(cwd, 'configuration'), OPENSSL_CONFIGURATION)
  writeFileSync(path.join(cwd, 'index'), '')

  // The format is YYYYMMDDHHMMSSZ.
  const expiry = new Date(Date.now() + lifetime)
  const end = expiry.toISOString().replace(/[-:T]|\.\d+/g, '')
  for (const command of [
    'req -nodes -subj /CN=node -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout key -out request',
    `ca -batch -config configuration -selfsign -keyfile key -enddate ${end} -in request -out certificate`,
  ]) {
    execFileSync('openssl', command.split(' '), { cwd, stdio: 'pipe' })
  }
  const tls = ['--tls-cert', path.join(cwd, 'certificate'), '--tls-key', path.join(cwd, 'key')]
  return { server: await startSingleNode(t, tls), certificate: path.join(cwd, 'certificate') }
}

test('an expired certificate has a banner', { timeout: TIMEOUT }, async (t) => {
  const { server } = await startWithCertificate(t, CERTIFICATE_LIFETIME_MS)
  const { page } = await open(server)
  await expectBanner(page, 'critical', 'Expired certificate')
})

test(
  'an expiring certificate has a banner, and fails no status',
  { timeout: TIMEOUT },
  async (t) => {
    const { server, certificate } = await startWithCertificate(t, 47 * 3_600_000)
    const { page } = await open(server)
    await expectBanner(page, 'warning', 'a certificate in tls_cert expires within 47h')

    const status = await server.command('status', '--ca-file', certificate)
    assert.equal(status.code, 0, status.stderr)
    assert.match(status.stderr, /has a warning: a certificate in `tls_cert` expires within 47h/)
  },
)

test('a full disk has a banner until it has room again', { timeout: TIMEOUT }, async (t) => {
  // The server gets a small file system of its own, in a private mount namespace.
  const disk = temporaryDirectory()
  const script = 'mount -t tmpfs -o size=4m tmpfs "$0" && exec "$@"'
  const wrapper = ['unshare', '--map-root-user', '--mount', 'sh', '-c', script, disk]
  if (spawnSync(wrapper[0], [...wrapper.slice(1), 'true']).status !== 0) {
    return t.skip('needs a mount namespace')
  }

  const server = await Server.start([...FREE_PORTS, '--data-dir', disk], {}, wrapper)
  t.after(() => server.kill())
  const { page } = await open(server)
  await expectHealthy(page)

  const filler = `/proc/${server.process.pid}/root${disk}/filler`
  assert.throws(() => writeFileSync(filler, Buffer.alloc(4 << 20)), { code: 'ENOSPC' })

  // The journal first uses up the space that it already has.
  const client = await Client.connect(server.address, 'billing')
  const value = 'x'.repeat(MAX_VALUE_BYTES)
  for (let key = 0; !(await client.request('S')).includes('problem='); key++) {
    await client.request(`A key:${key} 1 - value=${value}`)
  }
  await expectBanner(page, 'warning', 'Journal failure')

  rmSync(filler)
  await expectHealthy(page)
})

test('an unknown problem has a banner', { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const { page } = await open(server)

  const response = await page.request.get(`${server.page}status.json`)
  const problems = [{ kind: 'new', refuses_clients: false, message: '<b>something</b> is wrong' }]
  const json = { ...(await response.json()), problems }
  await page.route('**/status.json', (route) => route.fulfill({ json }))

  await expectBanner(page, 'warning', 'Problem: <b>something</b> is wrong.')
})

test('a new Raft node says to start its peers', { timeout: TIMEOUT }, async (t) => {
  const [node] = await startCluster(t, 'raft', { started: 1 })
  const { page } = await open(node)

  await expectBanner(page, 'critical', 'waiting for all peers to start')
  await waitForText(page, 'banners', 'start all peers to form a new cluster')
  assert.doesNotMatch(await text(page, 'banners'), /recover|0 voters/)
  await waitForText(page, 'cluster-hint', 'start all peers')
  assert.doesNotMatch(await text(page, 'cluster-hint'), /`/)
  await page.screenshot({ path: path.join(process.env.FAIRLOCK_SCREENSHOTS, 'admin-new-raft.png') })
})

test("does not deny that a leader's key is held", { timeout: TIMEOUT }, async (t) => {
  const server = await startSingleNode(t)
  const client = await Client.connect(server.address, 'scheduler')
  await client.request(`A scheduler ${LEASE} 0 campaign=1`)

  const { page } = await open(server)
  await waitForText(page, 'oldest', 'No locks held, other than by election leaders.')
  assert.equal(await tile(page, 'Keys held').innerText(), '1')
})
