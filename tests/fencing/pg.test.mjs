// What the worker's commands cannot reach in fairlock/pg. Run by test_programs.py.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import test, { after, beforeEach } from 'node:test'
import { Client, StaleToken } from '../../bindings/node/index.js'
import { fenced } from '../../bindings/node/pg.js'

// PostgreSQL's error codes.
const DIVISION_BY_ZERO = '22012'
const IDLE_IN_TRANSACTION_TIMEOUT = '25P03'
const UNDEFINED_TABLE = '42P01'
const ADMIN_SHUTDOWN = '57P01'

// Only ends a wait that would otherwise last forever.
const HANG_TIMEOUT_MS = 5000
// A query that sleeps for SLOW_QUERY_SECONDS outlasts this timeout, and that of a query behind it.
const QUERY_TIMEOUT_MS = 50
const SLOW_QUERY_SECONDS = 2

const pg = createRequire(import.meta.url)('pg')
const connectionString = process.argv.at(-1)
// With one connection, a query after `fenced` sees any transaction that it has left open.
const pool = new pg.Pool({ connectionString, max: 1 })
const client = new Client({ namespace: 'node/' })
const lock = await client.acquire('job')
after(() => Promise.all([lock.release(), pool.end()]))
beforeEach(() => pool.query('DELETE FROM ledger'))

const insert = (db) => db.query('INSERT INTO ledger VALUES (1)')
const count = async () => (await pool.query('SELECT * FROM ledger')).rowCount
const unreachable = () => assert.fail('the body ran')

async function connect(t) {
  const db = new pg.Client({ connectionString })
  await db.connect()
  t.after(() => db.end())
  return db
}

/** A body that times out. The ROLLBACK is queued behind its query, so that times out too. */
function timeOut(db) {
  db.connectionParameters.query_timeout = QUERY_TIMEOUT_MS
  return db.query(`SELECT pg_sleep(${SLOW_QUERY_SECONDS})`)
}

test('a client is passed to the body and stays usable', async (t) => {
  const db = await connect(t)
  const insertAndReturnClient = (inner) => insert(inner).then(() => inner)
  const passed = await fenced(db, lock, insertAndReturnClient)
  assert.ok(passed instanceof pg.Client)

  const failure = new Error('failure')
  const fail = () => insert(db).then(() => Promise.reject(failure))
  await assert.rejects(fenced(db, lock, fail), failure)

  // Only the failed body was rolled back, and no call has left a listener behind.
  await fenced(db, lock, insert)
  assert.equal(await count(), 2)
  assert.equal(db.listenerCount('error'), 0)
})

test('a branch that outlives the body cannot write', async () => {
  let branch
  const body = (db) => {
    branch = db.query('SELECT 1').then(() => insert(db))
    branch.catch(() => {}) // Avoids an unhandled rejection until the test awaits it.
    throw new Error('failure')
  }

  await assert.rejects(fenced(pool, lock, body), /failure/)
  await assert.rejects(branch, /has ended/)
  assert.equal(await count(), 0)
})

test('an array of promises commits all of its work or none', async () => {
  const insertTwice = (db) => insert(db).then(() => insert(db))
  const ignore = () => {}
  const outlasting = [(db) => insertTwice(db).catch(ignore), () => new Promise(ignore)]
  for (const start of outlasting) {
    const body = (db) => [insert(db), start(db)]
    await assert.rejects(fenced(pool, lock, body), /^TypeError.*array of promises/)
    assert.equal(await count(), 0)
  }

  const failed = Promise.reject(new Error('invalid item'))
  failed.catch(ignore)
  const partly = (db) => [insert(db), failed]
  await assert.rejects(fenced(pool, lock, partly), /^TypeError.*array of promises/)
  assert.equal(await count(), 0)

  // Queries that the body itself has queued run inside the transaction.
  await fenced(pool, lock, (db) => [insert(db), insert(db)])
  assert.equal(await count(), 2)
})

test('a result without promises commits despite a late query', async () => {
  for (const result of [[], [undefined]]) {
    const body = async (db) => {
      await insert(db)
      insert(db)
        .then(() => insert(db))
        .catch(() => {})
      return result
    }
    assert.equal(await fenced(pool, lock, body), result)
  }
  assert.equal(await count(), 4)
})

test('an open transaction is refused and left as it is', async (t) => {
  const db = await connect(t)
  await db.query('BEGIN')
  await insert(db)

  await assert.rejects(fenced(db, lock, unreachable), /^RangeError.*open transaction/)
  assert.equal(await count(), 0)

  await db.query('COMMIT')
  assert.equal(await count(), 1)
})

test('a BEGIN that is still running counts as an open transaction', async (t) => {
  const db = await connect(t)
  const begun = db.query('BEGIN')
  await assert.rejects(fenced(db, lock, unreachable), /^RangeError.*open transaction/)
  await begun
})

test('an old version of pg is refused by name', async (t) => {
  const db = await connect(t)
  db.getTransactionStatus = undefined
  await assert.rejects(fenced(db, lock, unreachable), /^TypeError.*needs pg 8.21 or later/)
})

test('an aborted transaction is refused', async (t) => {
  const db = await connect(t)
  await assert.rejects(db.query('BEGIN; SELECT 1 / 0'), { code: DIVISION_BY_ZERO })
  await assert.rejects(fenced(db, lock, unreachable), /^RangeError.*open transaction/)
})

test('a nested call on the same pool is refused until the body ends', async (t) => {
  // Without the refusal, the nested call would wait for the only connection.
  const single = new pg.Pool({ connectionString, max: 1, connectionTimeoutMillis: HANG_TIMEOUT_MS })
  t.after(() => single.end())

  // `later` inherits the body's async context, but starts after the body has ended.
  let later
  const outer = fenced(single, lock, async () => {
    await assert.rejects(fenced(single, lock, unreachable), /^RangeError.*nested/)
    later = outer.then(() => fenced(single, lock, insert))
  })
  await outer
  await later

  assert.equal(await count(), 1)
})

test('a nested call with the same lock on another connection is refused', async (t) => {
  const other = await connect(t)
  // Without the refusal, the nested call would wait for its caller's row.
  await other.query(`SET lock_timeout = ${HANG_TIMEOUT_MS}`)
  const nested = () => fenced(other, lock, unreachable)
  await assert.rejects(fenced(pool, lock, nested), /^RangeError.*nested/)
})

test('a body with its own BEGIN and COMMIT writes nothing', async () => {
  const body = async (db) => {
    await db.query('BEGIN')
    await insert(db)
    await db.query('COMMIT')
    await insert(db)
  }
  await assert.rejects(fenced(pool, lock, body), /ended early/)
  assert.equal(await count(), 0)
})

for (const end of ['COMMIT', 'ROLLBACK']) {
  test(`a write that is queued behind a ${end} does not run`, async () => {
    const body = (db) => Promise.allSettled([db.query(end), insert(db)])
    await assert.rejects(fenced(pool, lock, body), /ended early/)
    assert.equal(await count(), 0)
  })
}

test('a chained transaction is not committed', async () => {
  // AND CHAIN begins an unfenced transaction at once, so the connection never appears idle.
  const body = (db) => db.query('COMMIT AND CHAIN').then(() => insert(db))
  await assert.rejects(fenced(pool, lock, body), /ended early/)
  assert.equal(await count(), 0)
})

test('a body can roll back to a savepoint', async () => {
  await fenced(pool, lock, async (db) => {
    await db.query('SAVEPOINT attempt')
    await assert.rejects(db.query('SELECT 1 / 0'), { code: DIVISION_BY_ZERO })
    await db.query('ROLLBACK TO attempt')
    await insert(db)
  })
  assert.equal(await count(), 1)
})

test('a lock claims its key in each database', async (t) => {
  // A temporary fence table stands in for a second database.
  const other = await connect(t)
  await other.query('SET search_path = pg_temp')
  await other.query(lock.fenceSql('postgresql').table)

  // The second table is empty, so its check passes only after a claim of its own.
  for (const db of [pool, other]) await fenced(db, lock, () => {})
})

test('concurrent calls on one client are refused', async (t) => {
  const db = await connect(t)
  const first = fenced(db, lock, insert)
  await assert.rejects(fenced(db, lock, unreachable), /^RangeError.*open transaction/)
  await first
  assert.equal(await count(), 1)
})

test('an ignored error is not reported as a commit', async () => {
  const body = async (db) => {
    await insert(db)
    await db.query('SELECT 1 / 0').catch(() => {})
  }
  await assert.rejects(fenced(pool, lock, body), /rolled back/)
  assert.equal(await count(), 0)
})

test('the isolation level is an option', async (t) => {
  const db = await connect(t)
  const show = async () => (await db.query('SHOW transaction_isolation')).rows[0]
  await db.query("SET default_transaction_isolation = 'repeatable read'")

  for (const isolation of ['read committed', 'serializable', undefined]) {
    const row = await fenced(db, lock, { isolation }, show)
    assert.equal(row.transaction_isolation, isolation ?? 'repeatable read')
  }

  await assert.rejects(fenced(db, lock, { isolation: 'none; --' }, unreachable), RangeError)
})

test('the idle limit is reported, and does not crash the process', async (t) => {
  // The lease gives the shortest possible idle limit.
  const short = await client.acquire('idle', { leaseMs: 1000, keepAlive: true })
  t.after(() => short.release())

  // `events.once` would add an error listener, which would hide the lack of one in `fenced`.
  const event = (db, name) => new Promise((resolve) => db.once(name, resolve))
  const idleUntil = (name) => (db) => event(db, name).then(() => insert(db))

  await assert.rejects(fenced(pool, short, idleUntil('end')), { code: IDLE_IN_TRANSACTION_TIMEOUT })

  // Here the socket closes, with a second error event, after `fenced` has returned.
  const db = await connect(t)
  const ended = event(db, 'end')
  await assert.rejects(fenced(db, short, idleUntil('error')), { code: IDLE_IN_TRANSACTION_TIMEOUT })
  await ended
})

test('a pool keeps its connection unless it is broken', async () => {
  const divide = (db) => db.query('SELECT 1 / 0')
  await assert.rejects(fenced(pool, lock, divide), { code: DIVISION_BY_ZERO })
  assert.equal(pool.idleCount, 1)

  const terminate = (db) => db.query('SELECT pg_terminate_backend(pg_backend_pid())')
  await assert.rejects(fenced(pool, lock, terminate), { code: ADMIN_SHUTDOWN })
  assert.equal(pool.totalCount, 0)
})

test('a connection that cannot roll back leaves the pool', async (t) => {
  const impatient = new pg.Pool({ connectionString })
  t.after(() => impatient.end())

  await assert.rejects(fenced(impatient, lock, timeOut), /timeout/)
  assert.equal(impatient.totalCount, 0)
})

test('a client that cannot roll back is closed', async (t) => {
  const db = await connect(t)

  await assert.rejects(fenced(db, lock, timeOut), /timeout/)

  // Without the timeout, the insert can fail only because the client is closed.
  db.connectionParameters.query_timeout = 0
  await assert.rejects(insert(db), /not queryable/)
})

test('the body cannot return its open transaction to the pool', async () => {
  const body = (db) => insert(db).then(() => db.release())
  await assert.rejects(fenced(pool, lock, body), /must not release/)
  assert.equal(await count(), 0)
})

test('StaleToken has the key of a set that was claimed, without the namespace', async () => {
  const scope = client.withLockAll(['b', 'a'], async (set) => {
    // Imitate a later holder of `b`.
    await pool.query("INSERT INTO fairlock_fence VALUES ('node/b', $1)", [set.tokenFor('b') + 1n])
    const isStale = (error) => error instanceof StaleToken && error.key === 'b'
    await assert.rejects(fenced(pool, set, unreachable), isStale)
  })

  await assert.rejects(scope, { code: 'ERR_LOCK_LOST', reason: 'taken', key: 'b' })
})

test('the error for a missing table has a cause', async (t) => {
  const db = await connect(t)
  await db.query('SET search_path = pg_catalog') // Hides the fence table.
  const hasCause = (error) => error.cause.code === UNDEFINED_TABLE
  await assert.rejects(fenced(db, lock, unreachable), hasCause)
})

test('the error for an ORM points to fenceSql', async () => {
  const shapes = {
    prisma: { $transaction() {} },
    drizzle: { query: {} },
    knex: () => {},
    sequelizeOrMysql2: { query() {}, on() {} },
  }
  for (const orm of Object.values(shapes)) {
    await assert.rejects(fenced(orm, lock, unreachable), /^TypeError.*lock\.fenceSql/)
  }
})

test('invalid arguments are refused', async () => {
  const released = await client.acquire('released')
  const detached = await client.acquire('detached')
  await released.release()
  detached.detach()

  for (const ended of [released, detached]) {
    await assert.rejects(fenced(pool, ended, unreachable), /^RangeError.*released or detached/)
  }

  await assert.rejects(fenced(pool, lock.token, unreachable), /^TypeError.*must be a Lock/)
  await assert.rejects(fenced(lock, pool, unreachable), /^TypeError.*Pool or Client/)
  await assert.rejects(fenced(pool, lock), /^TypeError.*must be a function/)
})
