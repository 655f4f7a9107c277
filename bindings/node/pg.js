'use strict'

// Documented in pg.d.ts. The SQL is a copy of docs/fencing.md.

const { AsyncLocalStorage } = require('node:async_hooks')
const { fromNative, rangeError, typeError } = require('./lib/errors')
const { fenceRows } = require('./lib/lock')
const validate = require('./lib/validate')

const TABLE = 'CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL)'
const LIMIT = `SELECT set_config('tcp_user_timeout',
  set_config('idle_in_transaction_session_timeout', $1, true), true)`
const CLAIM = `INSERT INTO fairlock_fence (name, token) VALUES ($1, $2)
  ON CONFLICT (name) DO UPDATE SET token = excluded.token
  WHERE fairlock_fence.token < excluded.token`
const CHECK = 'SELECT token FROM fairlock_fence WHERE name = $1 AND token = $2 FOR UPDATE'
// Only recent versions of pg report the transaction status, so this asks the server.
const IN_TRANSACTION = 'SELECT 1 WHERE transaction_timestamp() <> statement_timestamp()'

const UNDEFINED_TABLE = '42P01'
const IN_FAILED_TRANSACTION = '25P02'
const MAX_IDLE_SECONDS = 86_400
const ISOLATION_LEVELS = ['read committed', 'repeatable read', 'serializable']

/** The clients that `fenced` is using. Concurrent calls on one would share a transaction. */
const busy = new WeakSet()
/** The calls whose bodies enclose the caller. A nested call would wait for their row locks. */
const enclosing = new AsyncLocalStorage()

async function fenced(db, lock, options, body) {
  if (body === undefined) [options, body] = [undefined, options]
  if (typeof db?.query !== 'function') throw typeError('db must be a pg Pool or Client')
  if (typeof body !== 'function') throw typeError('body must be a function')
  const { isolation } = validate.options(options, { isolation: validateIsolation })
  const outer = enclosing.getStore()?.filter((call) => call.isRunning) ?? []
  if (outer.some((call) => call.db === db)) {
    throw rangeError('fenced cannot be nested; use the client of the open transaction')
  }
  const rows = fenceRows(lock)
  const limit = `${Math.min(Math.ceil(lock.leaseMs / 1000), MAX_IDLE_SECONDS)}s`

  return withClient(db, async (client) => {
    // The claim commits on its own, so that a rollback of the body cannot undo it. At a stricter
    // level, a concurrent claim would be a serialization failure.
    await transaction(client, 'read committed', limit, () => claim(client, rows))
    return transaction(client, isolation, limit, async () => {
      await check(client, rows)
      const call = { db, isRunning: true }
      try {
        return await enclosing.run([...outer, call], body, client)
      } finally {
        call.isRunning = false
      }
    })
  })
}

/** Runs `use` with a client that has no open transaction, and rolls back if it fails. */
async function withClient(db, use) {
  const isPool = 'totalCount' in db
  const client = isPool ? await db.connect() : db
  if (busy.has(client)) throw openTransactionError()
  busy.add(client)
  // Without a listener, a connection that the idle limit closes would crash the process.
  let connectionError
  const onError = (error) => (connectionError ??= error)
  client.on('error', onError)
  let isIdle = false
  try {
    if (await inTransaction(client)) throw openTransactionError()
    try {
      const result = await use(client)
      isIdle = true
      return result
    } catch (error) {
      // After a disconnect, a query reports only that the client "is not queryable".
      const firstError = connectionError ?? error
      isIdle = await client.query('ROLLBACK').then(Boolean, () => false)
      throw firstError
    }
  } finally {
    busy.delete(client)
    // A broken client emits another error when its socket closes.
    if (connectionError === undefined) client.off('error', onError)
    if (isPool) client.release(!isIdle)
  }
}

async function inTransaction(client) {
  try {
    return (await client.query(IN_TRANSACTION)).rowCount > 0
  } catch (error) {
    if (error.code === IN_FAILED_TRANSACTION) return true
    throw error
  }
}

async function transaction(client, isolation, limit, work) {
  await client.query(isolation === undefined ? 'BEGIN' : `BEGIN ISOLATION LEVEL ${isolation}`)
  await client.query(LIMIT, [limit])
  const result = await work()
  const { command } = await client.query('COMMIT')
  if (command === 'COMMIT') return result
  throw new Error('the transaction was rolled back, because one of its statements failed')
}

async function claim(client, rows) {
  try {
    for (const { name, token } of rows) await client.query(CLAIM, [name, token])
  } catch (cause) {
    if (cause.code !== UNDEFINED_TABLE) throw cause
    throw new Error(`the fence table is missing; create it with: ${TABLE}`, { cause })
  }
}

async function check(client, rows) {
  for (const { name, token, keyBytes } of rows) {
    if ((await client.query(CHECK, [name, token])).rowCount > 0) continue
    const message = `stale fencing token ${token}: another holder has claimed the key`
    throw fromNative({ code: 'ERR_STALE_TOKEN', message, keyBytes })
  }
}

function validateIsolation(level) {
  if (ISOLATION_LEVELS.includes(level)) return level
  throw rangeError(`isolation must be one of ${ISOLATION_LEVELS.join(', ')}; got ${String(level)}`)
}

const openTransactionError = () =>
  rangeError('fenced cannot run inside an open transaction; end it first, or pass a pool')

module.exports = { fenced }
