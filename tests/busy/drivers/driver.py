"""The Python driver, for the `sync` or `asyncio` API. See ../test_busy.py for the workloads."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import fairlock

api, workload, lease = sys.argv[1], sys.argv[2], int(sys.argv[3])


def compute(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def with_threads():
    def spin(_):
        time.sleep(1)
        compute(end - time.monotonic())

    with fairlock.Client() as client, client.lock("held", lease=lease, keep_alive=True):
        end = time.monotonic() + 1 + lease
        with ThreadPoolExecutor(100) as pool:
            list(pool.map(spin, range(100)))


async def with_asyncio():
    async def spin():
        compute(lease / 100)

    async def pair(key):
        async with client.lock(str(key), lease=3600):
            pass

    async with fairlock.AsyncClient() as client, client.lock("held", lease=lease, keep_alive=True):
        if workload == "spin":
            await asyncio.gather(*(spin() for _ in range(100)))
        else:
            await asyncio.gather(*map(pair, range(30_000)))


if api == "sync":
    with_threads()
else:
    # The debug mode would record a traceback for every task and future.
    asyncio.run(with_asyncio(), debug=False)
