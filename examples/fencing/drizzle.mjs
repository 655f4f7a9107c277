// Fenced transactions for Drizzle on node-postgres. On postgres.js, `fence` needs version 4 or
// later: version 3 reconnects inside a transaction, and can then lose an update.
//
//   const db = drizzle(createPool({ connectionString }))
//   const fenced = await fence(db, lock)
//   await fenced((tx) => tx.update(accounts).set({ balance }).where(eq(accounts.id, id)))
//
// Only queries on `tx` are fenced. A stale token is an error whose `cause` contains
// "stale fencing token".

import { bigint, customType, pgTable } from 'drizzle-orm/pg-core'
import pg from 'pg'

// drizzle-kit drops the fence table unless your schema exports it.
export const fairlockFence = pgTable('fairlock_fence', {
  name: customType({ dataType: () => 'bytea' })('name').primaryKey(),
  token: bigint('token', { mode: 'bigint' }).notNull(),
})

// Without both listeners, a connection that the idle limit closes would crash the process.
export const createPool = (config) =>
  new pg.Pool(config).on('error', () => {}).on('connect', (db) => db.on('error', console.error))

export async function fence(db, lock) {
  const { claim, check } = lock.fenceSql('postgresql')
  await db.execute(claim)
  return (body, options) =>
    db.transaction(async (tx) => {
      await tx.execute(check)
      return body(tx)
    }, options)
}
