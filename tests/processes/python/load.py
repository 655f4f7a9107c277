"""Generates load with blocking and asyncio clients.

Usage: load.py SERVERS RETRY_FOR

Prints "working", runs until it reads a line from stdin, then prints one JSON object per call.
"""

import asyncio
import json
import random
import sys
import threading
import time
from typing import NamedTuple

import fairlock

# These match the Rust clients in src/load.rs. The times are in seconds.
LEASE = 20.0
LONG_WAIT = 20.0
SHARED_KEYS = 3

# This must not exceed the 20 ms of `SHORT_WAIT_MS` in src/history.rs. Up to that limit, the checker
# lets a wait fail because it ended before the client had reconnected.
SHORT_WAIT = 0.01

# The remaining values are arbitrary. The times are short, to keep the shared keys contended.
THREADS = 3
TASKS = 6
SHARED_KEY_PROBABILITY = 0.5
MAX_HOLD = 0.001
MAX_PAUSE = 0.002

# Two special waits: a try-acquire, and a wait without a limit. Half of the calls have no limit.
TRY = None
UNLIMITED = 0.0
WAITS = [TRY, SHORT_WAIT, LONG_WAIT, UNLIMITED, UNLIMITED, UNLIMITED]

# The client IDs in the history, which are above those of the Rust clients.
BLOCKING_CLIENT = 1_000_001
ASYNC_CLIENT = 1_000_002


class Request(NamedTuple):
    key: str
    wait: float | None


class Attempt:
    """Records one call, in the format of `Attempt` in src/history.rs."""

    def __init__(self, client: int, request: Request) -> None:
        self.row = {
            "client": client,
            "key": request.key,
            "wait_ms": None if request.wait is TRY else round(request.wait * 1000),
            "invoked": time.monotonic_ns(),
            "sent": None,
            "returned": 0,
            "outcome": "not_acquired",
            "release": None,
            "lost": None,
        }
        self.release_invoked = 0

    def completed(self, lock: fairlock.Lock | fairlock.AsyncLock | None) -> None:
        self.row["returned"] = time.monotonic_ns()
        if lock is not None:
            self.row["outcome"] = {"granted": lock.token}

    def failed(self, error: Exception) -> None:
        self.row["returned"] = time.monotonic_ns()
        # A timeout is no failure, and keeps the outcome `not_acquired`.
        if not isinstance(error, fairlock.WaitTimeout):
            self.row["outcome"] = {"failed": f"{type(error).__name__}: {error}"}

    def start_release(self) -> None:
        self.release_invoked = time.monotonic_ns()

    def released(self, outcome: bool) -> None:
        self._finish_release({"Ok": outcome})

    def release_failed(self, error: Exception) -> None:
        self._finish_release({"Err": f"{type(error).__name__}: {error}"})

    def _finish_release(self, outcome: dict) -> None:
        self.row["release"] = {
            "invoked": self.release_invoked,
            "returned": time.monotonic_ns(),
            "outcome": outcome,
        }


def random_request(own_key: str) -> Request:
    """Return a request for a shared key, or for the key that only this worker uses."""
    is_shared = random.random() < SHARED_KEY_PROBABILITY
    key = f"shared-{random.randrange(SHARED_KEYS)}" if is_shared else own_key
    return Request(key, random.choice(WAITS))


def run_thread(client: fairlock.Client, own_key: str, stop: threading.Event, history: list) -> None:
    while not stop.is_set():
        request = random_request(own_key)
        attempt = Attempt(BLOCKING_CLIENT, request)

        try:
            if request.wait is TRY:
                lock = client.try_acquire(request.key, lease=LEASE)
            else:
                lock = client.acquire(request.key, lease=LEASE, wait=request.wait)
            attempt.completed(lock)
        except fairlock.Error as error:
            attempt.failed(error)
            lock = None

        if lock is not None:
            time.sleep(random.uniform(0, MAX_HOLD))
            attempt.start_release()
            try:
                was_held = lock.release()
                attempt.released(was_held)
            except fairlock.Error as error:
                attempt.release_failed(error)

        history.append(attempt.row)
        time.sleep(random.uniform(0, MAX_PAUSE))


async def run_task(
    client: fairlock.AsyncClient, own_key: str, stop: threading.Event, history: list
) -> None:
    while not stop.is_set():
        request = random_request(own_key)
        attempt = Attempt(ASYNC_CLIENT, request)

        try:
            if request.wait is TRY:
                lock = await client.try_acquire(request.key, lease=LEASE)
            else:
                # Unlike the other calls, this one covers automatic renewal.
                lock = await client.acquire(
                    request.key, lease=LEASE, wait=request.wait, keep_alive=True
                )
            attempt.completed(lock)
        except fairlock.Error as error:
            attempt.failed(error)
            lock = None

        if lock is not None:
            await asyncio.sleep(random.uniform(0, MAX_HOLD))
            attempt.start_release()
            try:
                was_held = await lock.release()
                attempt.released(was_held)
            except fairlock.Error as error:
                attempt.release_failed(error)

        history.append(attempt.row)
        await asyncio.sleep(random.uniform(0, MAX_PAUSE))


async def run_tasks(
    servers: list[str], retry_for: float, stop: threading.Event, history: list
) -> None:
    async with fairlock.AsyncClient(servers, retry_for=retry_for) as client:
        await client.connect()
        await asyncio.gather(
            *(run_task(client, f"own-task-{number}", stop, history) for number in range(TASKS))
        )


def main() -> None:
    servers = sys.argv[1].split(",")
    retry_for = float(sys.argv[2])
    stop = threading.Event()
    history: list = []

    client = fairlock.Client(servers, retry_for=retry_for)
    # A short wait would fail if it expired before the first connection was established.
    client.connect()

    threads = [
        threading.Thread(target=run_thread, args=(client, f"own-thread-{number}", stop, history))
        for number in range(THREADS)
    ]
    # One more thread runs the event loop of the asyncio client.
    tasks = run_tasks(servers, retry_for, stop, history)
    threads.append(threading.Thread(target=asyncio.run, args=(tasks,)))
    for thread in threads:
        thread.start()

    print("working", flush=True)
    sys.stdin.readline()

    stop.set()
    for thread in threads:
        thread.join()
    client.close()

    for row in history:
        print(json.dumps(row))


if __name__ == "__main__":
    main()
