// Shared test helpers.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import { once } from 'node:events'
import net from 'node:net'
import path from 'node:path'
import { after } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, Server } from '../index.js'

export const packageDir = path.join(import.meta.dirname, '..')

/** The library's default. */
export const DEFAULT_LEASE_MS = 30_000
/** For tests that wait for an expiry. A lease must exceed a round trip, even on a busy machine. */
export const SHORT_LEASE_MS = 500
/** For tests that outlast a renewed lease. A renewal, due after a third of it, may be 2 s late. */
export const RENEWED_LEASE_MS = 3_000
/** Bounds a wait that should end promptly. It is generous, yet shorter than the default lease. */
export const TIMEOUT_MS = 20_000
const POLL_INTERVAL_MS = 5

/** Starts a server that stops after the enclosing test or file. */
export async function startServer(options) {
  const server = await Server.start({ listen: '127.0.0.1:0', ...options })
  after(() => server.stop())
  return server
}

/** Creates a client that is closed after the test. `server` is a server or its addresses. */
export function newClient(t, server, options) {
  const servers = server.address ?? server
  const client = new Client({ servers, ...options })
  t.after(() => client.close())
  return client
}

/** Blocks the event loop. */
export function block(ms) {
  // Nothing notifies this cell, so the wait ends only with its timeout.
  const cell = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT))
  Atomics.wait(cell, 0, cell[0], ms)
}

let lastKey = 0

/** Returns a unique key. */
export function newKey() {
  lastKey++
  return `key-${process.pid}-${lastKey}`
}

/** Polls until `condition` returns a truthy value, and returns that value. */
export async function eventually(condition, label = String(condition), timeoutMs = TIMEOUT_MS) {
  const end = Date.now() + timeoutMs
  for (;;) {
    const value = await condition()
    if (value) return value
    if (Date.now() > end) assert.fail(`timed out after ${timeoutMs} ms: ${label}`)
    await sleep(POLL_INTERVAL_MS)
  }
}

export const waiterCount = async (client, key) => (await client.inspect(key)).waiters

/** Waits until exactly `count` requests are queued for `key`. */
export async function waitForWaiters(client, key, count) {
  const hasCount = async () => (await waiterCount(client, key)) === count
  await eventually(hasCount, `${key} has ${count} waiters`)
}

/** Calls `listener` with the records of a diagnostics channel until the test ends. */
export function subscribeDuring(t, channel, listener) {
  subscribe(channel, listener)
  t.after(() => unsubscribe(channel, listener))
}

/** Asserts that `promise` rejects, and returns the reason. */
export async function rejection(promise) {
  let value
  try {
    value = await promise
  } catch (error) {
    return error
  }
  assert.fail(`resolved with ${String(value)} instead of being rejected`)
}

/** Shorter than the default lease, so that an expiry cannot hide a leaked lock. */
const SCRIPT_TIMEOUT_MS = 28_000

/**
 * Runs `source` as an ES module in a child process, in the test directory. Fails unless the process
 * exits by itself.
 */
export async function runScript(source, { env, args = [], timeoutMs = SCRIPT_TIMEOUT_MS } = {}) {
  const start = performance.now()
  const child = spawn(
    process.execPath,
    ['--unhandled-rejections=strict', ...args, '--input-type=module', '--eval', source],
    {
      cwd: path.join(packageDir, 'test'),
      env: { ...process.env, ...env },
      stdio: ['ignore', 'pipe', 'pipe'],
    },
  )
  const timer = setTimeout(() => child.kill('SIGKILL'), timeoutMs)

  let output = ''
  let errors = ''
  child.stdout.on('data', (data) => {
    output += data
  })
  child.stderr.on('data', (data) => {
    errors += data
  })

  const [code, signal] = await once(child, 'close')
  clearTimeout(timer)
  assert.ok(!child.killed, `the script timed out after ${timeoutMs} ms:\n${output}${errors}`)
  return { code, signal, output, errors, elapsedMs: performance.now() - start }
}

/** Splits a request into its fields and its tag, such as `#7`. The tag is optional. */
function parseRequest(line) {
  const fields = line.split(' ')
  const last = fields.at(-1)
  if (!last.startsWith('#')) return { fields }
  return { fields: fields.slice(0, -1), tag: last }
}

/**
 * Starts a mock server that handles hellos (H) and pings (P), and passes every other request to
 * `handler(fields, reply)`. `reply(text, message)` sends `text`, the request's tag, and the message
 * if the reply is an error. The returned `lines` collects all requests.
 */
export async function mockServer(t, handler) {
  const lines = []
  const sockets = new Set()

  function handleLine(socket, line) {
    lines.push(line)

    const { fields, tag } = parseRequest(line)
    const reply = (text, message) => {
      const parts = [text, tag, message].filter((part) => part !== undefined)
      socket.write(`${parts.join(' ')}\n`)
    }

    if (fields[0] === 'H') {
      socket.write(
        `H 1 role=active node=${address} active=${address} peers=${address} server=test\n`,
      )
    } else if (fields[0] === 'P') {
      reply('P')
    } else {
      handler(fields, reply)
    }
  }

  const server = net.createServer((socket) => {
    sockets.add(socket)
    socket.on('close', () => sockets.delete(socket))
    socket.on('error', () => {}) // A client may reset its connection.

    let rest = ''
    socket.on('data', (data) => {
      const complete = (rest + data).split('\n')
      rest = complete.pop()
      for (const line of complete) handleLine(socket, line)
    })
  })

  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  const address = `127.0.0.1:${server.address().port}`

  const stop = () => {
    for (const socket of sockets) socket.destroy()
    server.close()
  }
  t.after(stop)
  return { address, lines, sockets, stop }
}

export { sleep }
