// Fenced transactions for Knex on MySQL and MariaDB, used like those of knex.mjs. The same steps
// suit any ORM that releases the connection as it commits.

export async function fence(knex, lock) {
  const { claim, check, reset } = lock.fenceSql('mysql')
  await knex.raw(claim)
  return (body, options) =>
    knex.transaction(async (trx) => {
      try {
        await trx.raw(check)
        const result = await body(trx)
        await trx.raw('COMMIT')
        return result
      } catch (error) {
        // Without AND CHAIN, a branch of Promise.all that is still running would autocommit.
        await trx.raw('ROLLBACK AND CHAIN').catch(() => {})
        throw error
      } finally {
        await trx.raw(reset).catch(() => {}) // A closed connection must not hide the outcome.
      }
    }, options)
}
