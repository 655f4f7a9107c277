// Shared test helpers.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import { once } from 'node:events'
import net from 'node:net'
import path from 'node:path'
import { after } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import { fileURLToPath } from 'node:url'
import { Client, Server } from '../index.mjs'

export const packageDir = path.join(path.dirname(fileURLToPath(import.meta.url)), '..')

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

/** For tests that wait for an expiry. A lease must exceed a round trip, even on a busy machine. */
export const SHORT_LEASE_MS = 500

/** Blocks the event loop. */
export const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms)

let lastKey = 0

/** Returns a unique key. */
export function newKey() {
  lastKey++
  return `key-${process.pid}-${lastKey}`
}

/**
 * Polls until `condition` returns a truthy value, and returns that value. The timeout suits a busy
 * machine, yet is shorter than the default lease.
 */
export async function eventually(condition, label = String(condition), timeoutMs = 20_000) {
  const end = Date.now() + timeoutMs
  for (;;) {
    const value = await condition()
    if (value) return value
    if (Date.now() > end) assert.fail(`timed out after ${timeoutMs} ms: ${label}`)
    await sleep(5)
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
  return { code, signal, output, errors, ms: performance.now() - start }
}

/**
 * Starts a mock server that handles hellos and pings, and passes every other request to
 * `handler(fields, reply, socket, tag)`. `fields` excludes the tag; `reply(text)` appends it.
 */
export async function mockServer(t, handler) {
  const lines = []
  const sockets = new Set()

  function handleLine(socket, line) {
    lines.push(line)
    const fields = line.split(' ')
    const tag = fields.at(-1).startsWith('#') ? ` ${fields.pop()}` : ''
    const reply = (text) => socket.write(`${text}${tag}\n`)

    if (fields[0] === 'H') {
      socket.write(
        `H 1 role=active node=${address} active=${address} peers=${address} server=test\n`,
      )
    } else if (fields[0] === 'P') {
      reply('P')
    } else {
      handler(fields, reply, socket, tag)
    }
  }

  const server = net.createServer((socket) => {
    sockets.add(socket)
    socket.on('close', () => sockets.delete(socket))
    socket.on('error', () => {})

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
