"""The Python benchmark client. tests/bench/workers.py describes its commands and replies.

One task uses the library's blocking client, and more use its asyncio client. `contend` supports
only one task, so the harness starts a process for each contender.
"""

import asyncio
import itertools
import json
import os
import sys
import time
import zlib
from contextlib import contextmanager
from functools import cache, partial
from time import perf_counter

library, address = sys.argv[1:]
keys = (f"bench:{os.getpid():06x}{number:08x}" for number in itertools.count())


@cache
def connect(blocking):
    """Returns a function that makes a context manager for a key."""
    if library == "fairlock":
        import fairlock

        return (fairlock.Client if blocking else fairlock.AsyncClient)(address).lock

    if library == "postgresql":
        import psycopg

        connection = psycopg.connect(f"postgresql://postgres@{address}", autocommit=True)
        return partial(advisory_lock, connection)

    import redis.asyncio

    assert redis.utils.HIREDIS_AVAILABLE
    client = (redis if blocking else redis.asyncio).Redis.from_url(f"redis://{address}")
    if library == "python-redis-lock":
        import redis_lock

        return partial(redis_lock.Lock, client)
    return client.lock


@contextmanager
def advisory_lock(connection, key):
    number = zlib.crc32(key.encode())
    connection.execute("SELECT pg_advisory_lock(%s)", [number])
    yield
    connection.execute("SELECT pg_advisory_unlock(%s)", [number])


# Without a timeout, the lock of redis-py would outlive a crashed holder.
LEASE = {"lease" if library == "fairlock" else "timeout": 30}


def contend(end):
    lock = connect(blocking=True)
    waits = []
    while (start := perf_counter()) < end or not waits:
        with lock("contended"):
            waits.append(perf_counter() - start)
            time.sleep(0.001)
    return waits


def blocking_pairs(end):
    lock = connect(blocking=True)
    durations = []
    while (start := perf_counter()) < end or not durations:
        with lock(next(keys), **LEASE):
            pass
        durations.append(perf_counter() - start)
    return durations


async def asyncio_pairs(end):
    lock = connect(blocking=False)
    durations = []
    while (start := perf_counter()) < end or not durations:
        async with lock(next(keys), **LEASE):
            pass
        durations.append(perf_counter() - start)
    return durations


loop = asyncio.new_event_loop()
for line in sys.stdin:
    workload, tasks, seconds = line.split()

    began = perf_counter()
    end = began + float(seconds)
    if tasks == "1":
        results = [{"pairs": blocking_pairs, "contend": contend}[workload](end)]
    else:
        running = [loop.create_task(asyncio_pairs(end)) for _ in range(int(tasks))]
        results = loop.run_until_complete(asyncio.gather(*running))

    print(perf_counter() - began, flush=True)
    print(json.dumps([[round(s * 1e6) for s in result] for result in results]), flush=True)
