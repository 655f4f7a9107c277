"""Repeats the features of Python's asyncio client. See tests/bench/interfaces.py."""

import asyncio
import os
import sys
from contextlib import AsyncExitStack, aclosing
from functools import cache
from time import monotonic

from blocking import BUSY, FREE, PERMITS

from fairlock import AsyncClient, AsyncLock


async def release(lock: AsyncLock | None) -> None:
    assert lock is not None and await lock.release(), "a lock was not held"


async def run(client: AsyncClient, url: str, feature: str, keys: list[str]) -> None:
    size = len(keys)
    match feature:
        case "lock":
            await release(await client.acquire(FREE))
        case "try":
            await release(await client.try_acquire(FREE))
        case "refused":
            assert await client.try_acquire(BUSY) is None
        case "shared":
            await release(await client.acquire(FREE, shared=True))
        case "permit":
            await release(await client.acquire(FREE, limit=PERMITS))
        case "campaign":
            async with client.election(FREE).campaign("value"):
                pass
        case "leader":
            assert await client.election(BUSY).leader() is not None
        case "inspect":
            assert (await client.inspect(BUSY)).held
        case "set":
            await release(await client.acquire_all(keys))
        case "observe":
            election = client.election(FREE)
            async with aclosing(election.observe()) as observer:
                assert await anext(observer) is None
                async with election.campaign("value"):
                    assert await anext(observer) is not None
        case "renew":
            lock = await client.acquire(FREE)
            await lock.renew()
            await release(lock)
        case "attach":
            token = (await client.acquire(FREE)).detach()
            await release(await client.attach(FREE, token))
        case "evict":
            token = (await client.acquire(FREE)).detach()
            assert await client.evict(FREE)
            await client.release(FREE, token)
        case "force":
            (await client.acquire(FREE)).detach()
            assert await client.force_release(FREE)
        case "connect":
            async with AsyncClient(url) as new_client:
                await release(await new_client.acquire(FREE))
        case "nested":
            async with AsyncExitStack() as scopes:
                for key in keys:
                    await scopes.enter_async_context(client.lock(key))
        case "list":
            page = await client.locks(f"listed:{size}:", limit=size)
            assert len(page.locks) == size
        case "holders":
            holders = await client.holders(f"readers:{size}", limit=size)
            assert len(holders.first) == size
        case _:
            raise ValueError(f"unknown feature {feature!r}")


async def repeat(client: AsyncClient, url: str, feature: str, size: int, seconds: float) -> int:
    keys = [f"key:{number}" for number in range(size)]
    end = monotonic() + seconds
    count = 0
    while count == 0 or monotonic() < end:
        await run(client, url, feature, keys)
        count += 1
    return count


async def hold(client: AsyncClient, size: int, seconds: float) -> list[AsyncLock]:
    """The acquires are concurrent, so that they keep their schedule even if commits are slow."""

    async def acquire(number: int) -> AsyncLock:
        await asyncio.sleep(seconds * number / size)
        return await client.acquire(f"held:{os.getpid()}:{number}")

    return await asyncio.gather(*map(acquire, range(size)))


async def main() -> None:
    connect = cache(AsyncClient)
    held: list[AsyncLock] = []

    while line := await asyncio.to_thread(sys.stdin.readline):
        url, feature, size, seconds = line.split()
        if feature == "hold":
            held = await hold(connect(url), int(size), float(seconds))
            count = len(held)
        elif feature == "held":
            count = sum(lock.held for lock in held)
        else:
            count = await repeat(connect(url), url, feature, int(size), float(seconds))
        print(count, flush=True)


if __name__ == "__main__":
    asyncio.run(main())
