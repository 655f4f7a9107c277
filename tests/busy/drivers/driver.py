"""The Python driver, for the `sync` or `asyncio` API. See ../test_busy.py for the workloads."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import fairlock

TASKS = 100
PAIRS = 30_000
# In seconds. The delay lets all threads start before any of them spins.
START_DELAY = 1
PAIR_LEASE = 3600


def compute_until(end):
    while time.monotonic() < end:
        pass


def spin_in_threads(seconds):
    end = time.monotonic() + START_DELAY + seconds

    def spin():
        time.sleep(START_DELAY)
        compute_until(end)

    with ThreadPoolExecutor(TASKS) as pool:
        futures = [pool.submit(spin) for _ in range(TASKS)]
    for future in futures:
        future.result()


async def spin_in_tasks(seconds):
    async def spin():
        # The tasks run one after another, so each takes its share of the time.
        compute_until(time.monotonic() + seconds / TASKS)

    await asyncio.gather(*(spin() for _ in range(TASKS)))


async def burst(client):
    async def pair(key):
        async with client.lock(str(key), lease=PAIR_LEASE):
            pass

    await asyncio.gather(*map(pair, range(PAIRS)))


def run_sync(workload, lease):
    assert workload == "spin", "a burst would need a thread for each call"

    # Leaving the block raises an exception if the lock was lost.
    with fairlock.Client() as client, client.lock("held", lease=lease, keep_alive=True):
        spin_in_threads(lease)


async def run_asyncio(workload, lease):
    async with fairlock.AsyncClient() as client, client.lock("held", lease=lease, keep_alive=True):
        if workload == "spin":
            await spin_in_tasks(lease)
        else:
            await burst(client)


def main():
    api, workload, lease = sys.argv[1:]
    if api == "sync":
        run_sync(workload, int(lease))
    else:
        # `-X dev` enables the debug mode, which would record a traceback for every task and future.
        asyncio.run(run_asyncio(workload, int(lease)), debug=False)


if __name__ == "__main__":
    main()
