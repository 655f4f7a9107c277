"""Fenced transactions for asyncpg.

async with client.lock("invoice:42") as lock:
    fenced = await claim(pool, lock)
    async with fenced() as db:  # Only statements on `db` are fenced. Do not commit it yourself.
        await db.execute("UPDATE invoices SET paid = true WHERE id = 42")
"""

from contextlib import asynccontextmanager


async def claim(pool, lock):
    fence = lock.fence_sql("postgresql")
    await pool.execute(fence.claim)  # Without arguments, execute() prepares no statement.

    @asynccontextmanager
    async def fenced():
        async with pool.acquire() as db, db.transaction():
            await db.execute(fence.check)  # Its error contains "stale fencing token".
            yield db

    return fenced
