// Fenced transactions for Prisma 7 on PostgreSQL. Add the model in schema.prisma to your schema.
//
//   const fenced = await fence(prisma, lock)
//   await fenced((tx) => tx.account.update({ where: { id }, data: { balance } }))
//
// Only queries on `tx` are fenced. A stale token is an error that contains "stale fencing token".

export async function fence(prisma, lock) {
  const { claim, check } = lock.fenceSql('postgresql')
  await prisma.$executeRawUnsafe(claim)
  return (body, options) =>
    prisma.$transaction(async (tx) => {
      await tx.$executeRawUnsafe(check)
      return body(tx)
    }, options)
}
