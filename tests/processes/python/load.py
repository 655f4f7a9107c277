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

import fairlock

LEASE = 20.0
THREADS = 3
TASKS = 6

# The client IDs in the history, which are above those of the Rust clients.
BLOCKING_CLIENT = 1_000_001
ASYNC_CLIENT = 1_000_002


class Attempt:
    """Records one call, in the format of `Attempt` in src/history.rs."""

    def __init__(self, client: int, key: str, wait: float | None) -> None:
        self.row = {
            "client": client,
            "key": key,
            "wait_ms": None if wait is None else round(wait * 1000),
            "invoked": time.monotonic_ns(),
            "sent": None,
            "returned": 0,
            "outcome": "not_acquired",
            "release": None,
            "lost": None,
        }
        self.release_invoked = 0

    def completed(self, lock: "fairlock.Lock | fairlock.AsyncLock | None") -> None:
        self.row["returned"] = time.monotonic_ns()
        if lock is not None:
            self.row["outcome"] = {"granted": lock.token}

    def failed(self, error: Exception) -> None:
        self.row["returned"] = time.monotonic_ns()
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


def random_request() -> tuple[str | None, float | None]:
    """Return a key and a wait in seconds.

    A key of `None` means the worker's own key. A wait of `None` means a try-acquire, and a wait of
    0 has no limit.
    """
    key = f"shared-{random.randrange(3)}" if random.random() < 0.5 else None
    return key, random.choice([None, 0.01, 20.0, 0.0, 0.0, 0.0])


def run_thread(client: fairlock.Client, own_key: str, stop: threading.Event, history: list) -> None:
    while not stop.is_set():
        key, wait = random_request()
        key = key or own_key
        attempt = Attempt(BLOCKING_CLIENT, key, wait)

        try:
            if wait is None:
                lock = client.try_acquire(key, lease=LEASE)
            else:
                lock = client.acquire(key, lease=LEASE, wait=wait)
            attempt.completed(lock)
        except fairlock.Error as error:
            attempt.failed(error)
            lock = None

        if lock is not None:
            time.sleep(random.random() / 1000)
            attempt.start_release()
            try:
                attempt.released(lock.release())
            except fairlock.Error as error:
                attempt.release_failed(error)

        history.append(attempt.row)
        time.sleep(random.random() / 500)


async def run_task(
    client: fairlock.AsyncClient, own_key: str, stop: threading.Event, history: list
) -> None:
    while not stop.is_set():
        key, wait = random_request()
        key = key or own_key
        attempt = Attempt(ASYNC_CLIENT, key, wait)

        try:
            if wait is None:
                lock = await client.try_acquire(key, lease=LEASE)
            else:
                # Unlike the other calls, this one covers automatic renewal.
                lock = await client.acquire(key, lease=LEASE, wait=wait, keep_alive=True)
            attempt.completed(lock)
        except fairlock.Error as error:
            attempt.failed(error)
            lock = None

        if lock is not None:
            await asyncio.sleep(random.random() / 1000)
            attempt.start_release()
            try:
                attempt.released(await lock.release())
            except fairlock.Error as error:
                attempt.release_failed(error)

        history.append(attempt.row)
        await asyncio.sleep(random.random() / 500)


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


main()
