// Fenced transactions for Knex on PostgreSQL. Create the table of docs/fencing.md in a migration.
//
//   const fenced = await fence(knex, lock)
//   await fenced((trx) => trx('accounts').where({ id }).update({ balance }))
//
// Only queries on `trx` are fenced. A stale token is an error that contains "stale fencing token".

export async function fence(knex, lock) {
  const { claim, check } = lock.fenceSql('postgresql')
  await knex.raw(claim)
  return (body, options) =>
    knex.transaction(async (trx) => {
      await trx.raw(check)
      return body(trx)
    }, options)
}
