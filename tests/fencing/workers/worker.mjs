// The worker for fairlock/pg and the recipes. ../holders.py describes the commands.

import { createRequire } from 'node:module'
import { basename } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { Client, StaleToken } from '../../../bindings/node/index.js'
import { fenced } from '../../../bindings/node/pg.js'

// How long `cancel` lets the commit run, as holders.py specifies.
const CANCEL_DELAY_MS = 100

// Named after the worker. It has the worker's packages, and copies of the recipes.
const directory = process.env.WORKER_DIRECTORY
const require = createRequire(`${directory}/`)
const poolOptions = { connectionString: process.argv.at(-1), max: 1, idleTimeoutMillis: 0 }
const isStaleMessage = (error) => error.message.includes('stale fencing token')

/**
 * For each worker, a function that opens its driver or ORM with one connection, and returns:
 *
 * - `db`: the pool or the ORM's client.
 * - `fence(db, lock)`: resolves to a function that runs a body in a fenced transaction.
 * - `plain(body)`: runs a body in an ordinary transaction.
 * - `query(db, text)`: resolves to the rows of a statement, on `db` or on the client of a body.
 * - `isStale(error)`: whether the error reports a stale token.
 */
const stacks = {
  node() {
    const { Pool } = require('pg')
    const pool = new Pool(poolOptions)
    return {
      db: pool,
      fence: (db, lock) => (body) => fenced(db, lock, body),
      plain: (body) => plainTransaction(pool, body),
      query: async (db, text) => (await db.query(text)).rows,
      isStale: (error) => error instanceof StaleToken,
    }
  },

  async 'node-prisma'() {
    const { fence } = await import(`${directory}/prisma.mjs`)
    const { PrismaClient } = require('./client')
    const { PrismaPg } = require('@prisma/adapter-pg')
    const db = new PrismaClient({
      adapter: new PrismaPg(poolOptions),
      // Prisma's own limits must not end a transaction before the fence does. These are the
      // TIMEOUT and the LONG_LEASE of holders.py, in milliseconds.
      transactionOptions: { maxWait: 60_000, timeout: 600_000 },
    })
    await db.fairlockFence.findMany() // Fails unless the model matches the table.
    const query = (db, text) => db.$queryRawUnsafe(text)
    return { db, fence, plain: (body) => db.$transaction(body), query, isStale: isStaleMessage }
  },

  async 'node-drizzle'() {
    const { createPool, fairlockFence, fence } = await import(`${directory}/drizzle.mjs`)
    const db = require('drizzle-orm/node-postgres').drizzle(createPool(poolOptions))
    await db.select().from(fairlockFence) // Fails unless the model matches the table.
    const query = async (db, text) => (await db.execute(text)).rows
    // Drizzle wraps the driver's error.
    const isStale = ({ cause }) => cause !== undefined && isStaleMessage(cause)
    return { db, fence, plain: (body) => db.transaction(body), query, isStale }
  },

  async 'node-knex'() {
    const isMysql = poolOptions.connectionString.startsWith('mysql')
    const { fence } = await import(`${directory}/${isMysql ? 'knex-mysql' : 'knex'}.mjs`)
    const db = require('knex')({
      client: isMysql ? 'mysql2' : 'pg',
      connection: poolOptions.connectionString,
      pool: { min: 1, max: 1 },
      log: { warn: console.error, error: console.error },
    })
    const query = async (db, text) => {
      const result = await db.raw(text)
      // The first element of mysql2's result is the rows, or a summary if there are none.
      return isMysql ? [result[0]].flat() : result.rows
    }
    return { db, fence, plain: (body) => db.transaction(body), query, isStale: isStaleMessage }
  },
}

const stack = await stacks[basename(directory)]()
const client = await Client.connect()
const rollbackError = new Error('rollback')
let lock
/** Resolves to the answer to `lost`. */
let lockEnd
/** The runner of fenced transactions, once the lock has needed one. */
let runFenced
/** While inside a body: its client, the functions that end it, and the promise of the helper. */
let open

async function plainTransaction(pool, body) {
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

/**
 * Calls `run` with a body that stays open until `leave`. Resolves once the body has started, or
 * rejects if `run` fails before that.
 */
function enter(run) {
  return new Promise((entered, failed) => {
    const body = (db) =>
      new Promise((resolve, reject) => {
        open = { db, resolve, reject, finished }
        entered()
      })

    // `run` sends BEGIN before it calls the body, so `finished` is set by then.
    const finished = run(body)
    finished.catch(failed)
  })
}

/** Whether fairlock/pg has closed the open body's connection because its transaction ended. */
function hasEndedEarly() {
  const socketError = open?.db.connection?.stream?.errored
  return socketError?.message.includes('ended early') ?? false
}

/** Ends the open body, with an error if one is given. Returns the promise of the helper. */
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
    const options = { leaseMs: Number(leaseMs) }
    if (mode === 'shared') options.shared = true

    if (keys.length > 1) lock = await client.acquireAll(keys, options)
    else lock = await client.acquire(keys[0], options)

    runFenced = undefined
    lockEnd = lock.waitLost()
    return lock.token
  },

  lost: () => lockEnd,

  async release() {
    await lock.release()
  },

  async begin(mode) {
    if (mode === 'plain') return enter(stack.plain)

    runFenced ??= await stack.fence(stack.db, lock)
    return enter(runFenced)
  },

  async sql(text) {
    try {
      const [row = {}] = await stack.query(open?.db ?? stack.db, text)
      return Object.values(row)[0]
    } catch (error) {
      // The helper reports the reason only when its body ends, so `leave` then throws that instead.
      if (hasEndedEarly()) await leave(error)
      throw error
    }
  },

  /** Runs a statement until it fails, like a branch of `Promise.all` that outlives the body. */
  repeat(text) {
    const { db } = open
    const next = () => stack.query(db, text).then(next, () => {})
    next()
  },

  commit: () => leave(),

  /** Knex also lets the body commit. */
  async commit_in_body() {
    await open.db.commit()
    await leave()
  },

  async rollback() {
    try {
      await leave(rollbackError)
    } catch (error) {
      if (error !== rollbackError) throw error
    }
  },

  /** A promise cannot be cancelled, so this only stops waiting for the commit. */
  async cancel() {
    await Promise.race([leave(), sleep(CANCEL_DELAY_MS)])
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
    console.log(stack.isStale(error) ? 'stale' : 'error', error.message.replace(/\n/g, ' '))
  }
}
process.exit()
