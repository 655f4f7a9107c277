"""Runs an instrumented Python package under the common workloads. See server.py."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import fairlock

ROUNDS = 6_400


def work(client, key, rounds):
    for _ in range(rounds):
        with client.lock(key) as lock:
            assert lock.token

        lock = client.acquire(key, lease=30, wait=60)
        lock.renew()
        lock.release()


def use_lock_sets(client: fairlock.Client, rounds: int) -> None:
    keys = [f"set:{number}" for number in range(16)]
    for _ in range(rounds):
        client.acquire_all(keys).release()


async def work_async(client, key, rounds):
    for _ in range(rounds):
        async with client.lock(key) as lock:
            assert lock.token

        lock = await client.acquire(key, lease=30, wait=60)
        await lock.renew()
        await lock.release()


async def train_asyncio(address):
    async with fairlock.AsyncClient(address) as client:
        await work_async(client, "single", ROUNDS)

        # Two tasks contend for each key.
        await asyncio.gather(*(work_async(client, f"k:{n // 2}", ROUNDS // 32) for n in range(64)))


def train_threads(address):
    with fairlock.Client(address) as client, ThreadPoolExecutor(8) as threads:
        work(client, "single", ROUNDS)
        use_lock_sets(client, ROUNDS // 16)

        # Two threads contend for each key.
        futures = [threads.submit(work, client, f"k:{n // 2}", ROUNDS // 8) for n in range(8)]
        for future in futures:
            future.result()


with fairlock.Server() as server:
    train_threads(server.address)
    asyncio.run(train_asyncio(server.address))
