"""The Python benchmark client. tests/bench/workers.py describes its commands and replies.

One task uses the library's blocking client, and more use its asyncio client. `contend` supports
only one task, so the harness starts a process for each contender.
"""

import asyncio
import itertools
import json
import os
import sys
import zlib
from contextlib import contextmanager
from functools import cache, partial
from time import perf_counter, sleep

LIBRARY = sys.argv[1]
ADDRESS = sys.argv[2]
# How long a contender holds the key.
HOLD_SECONDS = 0.001
# By default, the lock of redis-py would outlive a crashed holder. Pairs therefore ask both
# libraries for fairlock's default lease.
LEASE_SECONDS = 30
PAIR_OPTIONS = {"lease": LEASE_SECONDS} if LIBRARY == "fairlock" else {"timeout": LEASE_SECONDS}

# All keys have 20 bytes.
keys = (f"bench:{os.getpid():06x}{number:08x}" for number in itertools.count())


@cache
def connect(blocking):
    """Returns a function that makes a context manager for a key.

    The imports are local, so that a process loads only the library that it measures.
    """
    if LIBRARY == "fairlock":
        import fairlock

        client_class = fairlock.Client if blocking else fairlock.AsyncClient
        return client_class(ADDRESS).lock

    if LIBRARY == "postgresql":
        import psycopg

        connection = psycopg.connect(f"postgresql://postgres@{ADDRESS}", autocommit=True)
        return partial(advisory_lock, connection)

    import redis.asyncio

    assert redis.utils.HIREDIS_AVAILABLE, "redis-py would use its slower parser"
    client_class = redis.Redis if blocking else redis.asyncio.Redis
    client = client_class.from_url(f"redis://{ADDRESS}")
    if LIBRARY == "python-redis-lock":
        import redis_lock

        return partial(redis_lock.Lock, client)
    return client.lock


@contextmanager
def advisory_lock(connection, key):
    # PostgreSQL identifies an advisory lock by an integer.
    number = zlib.crc32(key.encode())
    connection.execute("SELECT pg_advisory_lock(%s)", [number])
    yield
    connection.execute("SELECT pg_advisory_unlock(%s)", [number])


def contend(end):
    lock = connect(blocking=True)
    waits = []
    while not waits or perf_counter() < end:
        start = perf_counter()
        with lock("contended"):
            waits.append(perf_counter() - start)
            sleep(HOLD_SECONDS)
    return waits


def blocking_pairs(end):
    lock = connect(blocking=True)
    durations = []
    while not durations or perf_counter() < end:
        start = perf_counter()
        with lock(next(keys), **PAIR_OPTIONS):
            pass
        durations.append(perf_counter() - start)
    return durations


async def asyncio_pairs(end):
    lock = connect(blocking=False)
    durations = []
    while not durations or perf_counter() < end:
        start = perf_counter()
        async with lock(next(keys), **PAIR_OPTIONS):
            pass
        durations.append(perf_counter() - start)
    return durations


def run(loop, workload, tasks, end):
    """Returns a list of seconds for each task. Every task takes at least one measurement."""
    if workload == "contend":
        assert tasks == 1, "each contender needs its own process"
        return [contend(end)]
    if tasks == 1:
        return [blocking_pairs(end)]

    running = [loop.create_task(asyncio_pairs(end)) for _ in range(tasks)]
    return loop.run_until_complete(asyncio.gather(*running))


def main():
    # All commands use the same asyncio client, so they share its event loop.
    loop = asyncio.new_event_loop()

    for line in sys.stdin:
        workload, tasks, seconds = line.split()

        start = perf_counter()
        results = run(loop, workload, int(tasks), end=start + float(seconds))
        print(perf_counter() - start, flush=True)

        micros = [[round(duration * 1e6) for duration in task] for task in results]
        print(json.dumps(micros), flush=True)


if __name__ == "__main__":
    main()
