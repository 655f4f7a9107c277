// The worker for fairlock/pg. ../holders.py describes the commands.

import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, StaleToken } from '../../../bindings/node/index.mjs'
import { fenced } from '../../../bindings/node/pg.mjs'

// Only `require` searches NODE_PATH.
const { Pool } = createRequire(import.meta.url)('pg')
const pool = new Pool({ connectionString: process.argv.at(-1), max: 1, idleTimeoutMillis: 0 })
const client = await Client.connect()
const rollbackError = new Error('rollback')
let lock
/** While inside a body: its client, the functions that end it, and the promise of the helper. */
let open

async function plainTransaction(body) {
  const db = await pool.connect()
  try {
    await db.query('BEGIN')
    await body(db)
    await db.query('COMMIT')
  } catch (error) {
    await db.query('ROLLBACK')
    throw error
  } finally {
    db.release()
  }
}

function leave(error) {
  const { resolve, reject, finished } = open
  open = undefined
  if (error) reject(error)
  else resolve()
  return finished
}

const commands = {
  async lock(argument) {
    const [list, leaseMs, mode] = argument.split(' ')
    const keys = list.split(',')
    const options = { leaseMs: Number(leaseMs), ...(mode === 'shared' && { shared: true }) }
    lock = await (keys.length > 1
      ? client.acquireAll(keys, options)
      : client.acquire(list, options))
    return lock.token
  },
  async release() {
    await lock.release()
  },
  begin: (mode) =>
    new Promise((entered, failed) => {
      const body = (db) =>
        new Promise((resolve, reject) => {
          open = { db, resolve, reject, finished }
          entered()
        })
      const finished = mode === 'plain' ? plainTransaction(body) : fenced(pool, lock, body)
      finished.catch(failed)
    }),
  async sql(text) {
    const { rows } = await (open?.db ?? pool).query({ text, rowMode: 'array' })
    return rows[0]?.[0]
  },
  commit: () => leave(),
  rollback: () =>
    leave(rollbackError).catch((error) => {
      if (error !== rollbackError) throw error
    }),
  async cancel() {
    await Promise.race([leave(), sleep(100)])
    await lock.release()
  },
}

console.log('ready')
for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...words] = line.split(' ')
  try {
    const value = await commands[name](words.join(' '))
    console.log(value === undefined ? 'ok' : `ok ${value}`)
  } catch (error) {
    console.log(
      error instanceof StaleToken ? 'stale' : `error ${error.message.replace(/\n/g, ' ')}`,
    )
  }
}
process.exit()
