// Compares acquire-release pairs per second with a Redis lock (ioredis, SET NX PX, Lua release).
// Both servers run in memory, in their own processes, on loopback. Rounds are interleaved.
//
// Requires redis-server on PATH, and a previous run of `FAIRLOCK_PROFILE=release ./test.sh`.
// Usage: node bench.mjs [--rounds 9] [--seconds 1]

import { spawn } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import net from 'node:net'
import { parseArgs } from 'node:util'
import { Client } from './index.mjs'

const require = createRequire(new URL('tools/', import.meta.url))
const Redis = require('ioredis')
const { values: options } = parseArgs({
  options: { rounds: { type: 'string', default: '9' }, seconds: { type: 'string', default: '1' } },
})

/** Runs `command` with `args(port)` on a free port, and returns its address once it is ready. */
async function startServer(command, args) {
  const listener = net.createServer().listen(0, '127.0.0.1')
  await once(listener, 'listening')
  const { port } = listener.address()
  await once(listener.close(), 'close')
  const child = spawn(command, args(port), { stdio: ['ignore', 'pipe', 'inherit'] })
  process.on('exit', () => child.kill())
  for await (const output of child.stdout) {
    if (output.includes('Ready')) return `127.0.0.1:${port}`
  }
  throw new Error(`${command} exited during startup`)
}

const fairlockArgs = (port) => [
  '--eval',
  `require(process.argv[1]).Server.start({ listen: '127.0.0.1:${port}' })
    .then(() => console.log('Ready'))`,
  require.resolve('../index.js'),
]
const redisArgs = (port) => ['--bind', '127.0.0.1', '--port', port, '--save', '']
const client = await Client.connect(await startServer(process.execPath, fairlockArgs))
const redis = new Redis(await startServer('redis-server', redisArgs))
redis.defineCommand('unlock', {
  numberOfKeys: 1,
  lua: "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end",
})

async function fairlockPair(key) {
  const lock = await client.acquire(key)
  return await lock.release()
}

async function redisPair(key) {
  const token = randomUUID()
  await redis.set(key, token, 'PX', 30_000, 'NX')
  return await redis.unlock(key, token)
}

/** Returns the pairs per second of `concurrency` tasks, each with its own key. */
async function measure(pair, concurrency) {
  let count = 0
  const start = performance.now()
  async function task(key) {
    for (; performance.now() - start < options.seconds * 1000; count++) {
      if (!(await pair(key))) throw new Error(`lock ${key} was not held`)
    }
  }
  await Promise.all(Array.from({ length: concurrency }, (_, index) => task(`bench-${index}`)))
  return (count * 1000) / (performance.now() - start)
}

for (const concurrency of [1, 64]) {
  const rounds = []
  for (let round = 0; round <= options.rounds; round++) {
    const fairlock = await measure(fairlockPair, concurrency)
    const ioredis = await measure(redisPair, concurrency)
    // The first round is a warm-up.
    if (round > 0) rounds.push({ fairlock, ioredis, ratio: fairlock / ioredis })
  }
  const median = (name) => rounds.map((row) => row[name]).sort((a, b) => a - b)[rounds.length >> 1]
  console.log(
    `${concurrency} in flight: fairlock ${median('fairlock').toFixed(0)} pairs/s,`,
    `ioredis ${median('ioredis').toFixed(0)} pairs/s, median ratio ${median('ratio').toFixed(2)}`,
  )
}
process.exit()
