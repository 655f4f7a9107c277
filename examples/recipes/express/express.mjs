// Run with: PORT=3000 node express.mjs

import { setTimeout as sleep } from 'node:timers/promises'
import express from 'express'
import { Client, ConnectionFailed, LockLost, StaleToken, WaitTimeout } from 'fairlock'
import { fenced } from 'fairlock/pg'
import pg from 'pg'

const app = express().use(express.json())
const client = new Client()
const pool = new pg.Pool().on('error', console.error)

async function addDeposit(lock, account, amount) {
  const { rows } = await fenced(pool, lock, (db) =>
    db.query('SELECT balance FROM accounts WHERE id = $1', [account]),
  )
  const balance = Number(rows[0].balance) + amount
  await sleep(20) // Slow work, such as a fraud check.
  await fenced(pool, lock, async (db) => {
    await db.query('INSERT INTO deposits (account, amount) VALUES ($1, $2)', [account, amount])
    await db.query('UPDATE accounts SET balance = $2 WHERE id = $1', [account, balance])
  })
  return balance
}

app.post('/accounts/:account/deposit', async (request, response) => {
  const account = Number(request.params.account)
  let balance
  try {
    await client.withLock(`account:${account}`, { waitMs: 5_000 }, async (lock) => {
      balance = await addDeposit(lock, account, Number(request.body.amount))
    })
  } catch (error) {
    if (balance === undefined) throw error
    // The deposit has committed, so report success. Losing the lock after that is harmless.
    if (!(error instanceof LockLost)) console.error(error)
  }
  response.json({ balance })
})

app.use((error, request, response, next) => {
  const retry = [WaitTimeout, ConnectionFailed, StaleToken].some((type) => error instanceof type)
  if (!retry) return next(error)
  console.warn(error.message)
  response.status(503).set('Retry-After', '1').send('try again later')
})

const server = app.listen(process.env.PORT)
// server.close() waits for every connection, and a busy keep-alive connection would never end.
server.prependListener('request', (_, response) => {
  if (!server.listening) response.setHeader('Connection', 'close')
})
// Let the requests finish and release their locks. After process.exit(), they would only expire.
const shutDown = () => server.close(() => Promise.all([client.close(), pool.end()]))
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, shutDown)
