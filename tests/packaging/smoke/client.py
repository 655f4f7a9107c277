"""Smoke test of the Python package against the server in FAIRLOCK_SERVERS and an embedded one."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import fairlock


def with_threads(*servers):
    def take_turn(_):
        with client.lock("smoke") as lock:
            tokens.append(lock.token)

    tokens = []
    with fairlock.Client(*servers) as client, ThreadPoolExecutor(4) as pool:
        list(pool.map(take_turn, range(20)))
    assert tokens == sorted(set(tokens)), tokens


async def with_asyncio():
    async with fairlock.AsyncClient() as client:
        first = await client.acquire("smoke")
        waiter = asyncio.ensure_future(client.acquire("smoke"))
        assert await client.try_acquire("smoke") is None

        assert await first.release()
        second = await waiter
        assert second.token > first.token
        assert await second.release()


with_threads()
with fairlock.Server() as server:
    with_threads(server.address)
asyncio.run(with_asyncio())
print("ok")
