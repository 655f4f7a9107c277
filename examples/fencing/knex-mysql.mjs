// Fenced transactions for Knex on MySQL and MariaDB, used like those of knex.mjs.

export async function fence(knex, lock) {
  const { claim, check, reset } = lock.fenceSql('mysql')
  await knex.raw(claim)
  return async (body, options) => {
    const connection = await knex.client.acquireConnection()
    const run = (sql) => knex.raw(sql).connection(connection)
    try {
      // A deadlock ends the transaction, and the other queries of a Promise.all would autocommit.
      await run('SET autocommit = 0')
      const checked = async (trx) => {
        await trx.raw(check)
        await trx.raw('SAVEPOINT fenced')
        // Knex or the body calls this. The release fails if the transaction has ended early.
        const { commit, rollback } = trx
        trx.commit = (value) =>
          trx.raw('RELEASE SAVEPOINT fenced').then(() => commit(value), rollback)
        return body(trx)
      }
      return await knex.transaction(checked, { ...options, connection })
    } finally {
      // A closed connection must not hide the outcome.
      for (const sql of [reset, 'SET autocommit = 1']) await run(sql).catch(() => {})
      await knex.client.releaseConnection(connection)
    }
  }
}
