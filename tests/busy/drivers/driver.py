"""The Python driver, for the `sync` or `asyncio` API. See ../test_busy.py for the workloads."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import fairlock

TASKS = 100
PAIRS = 30_000

api = sys.argv[1]
workload = sys.argv[2]
lease = int(sys.argv[3])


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
        with ThreadPoolExecutor(TASKS) as pool:
            list(pool.map(spin, range(TASKS)))


async def with_asyncio():
    async def spin():
        # The tasks run one after another, so together they compute for the length of the lease.
        compute(lease / TASKS)

    async def pair(key):
        async with client.lock(str(key), lease=3600):
            pass

    async with fairlock.AsyncClient() as client, client.lock("held", lease=lease, keep_alive=True):
        if workload == "spin":
            await asyncio.gather(*(spin() for _ in range(TASKS)))
        else:
            await asyncio.gather(*map(pair, range(PAIRS)))


if api == "sync":
    with_threads()
else:
    # The debug mode would record a traceback for every task and future.
    asyncio.run(with_asyncio(), debug=False)
