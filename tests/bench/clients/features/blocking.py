"""Repeats the features of Python's blocking client. See tests/bench/interfaces.py."""

import os
import sys
from contextlib import ExitStack, closing
from functools import cache
from time import monotonic, sleep

from fairlock import Client, Lock

FREE = "free"
BUSY = "busy"
PERMITS = 4


def release(lock: Lock | None) -> None:
    assert lock is not None and lock.release(), "a lock was not held"


def run(client: Client, url: str, feature: str, keys: list[str]) -> None:
    size = len(keys)
    match feature:
        case "lock":
            release(client.acquire(FREE))
        case "try":
            release(client.try_acquire(FREE))
        case "refused":
            assert client.try_acquire(BUSY) is None
        case "shared":
            release(client.acquire(FREE, shared=True))
        case "permit":
            release(client.acquire(FREE, limit=PERMITS))
        case "campaign":
            with client.election(FREE).campaign("value"):
                pass
        case "leader":
            assert client.election(BUSY).leader() is not None
        case "inspect":
            assert client.inspect(BUSY).held
        case "set":
            release(client.acquire_all(keys))
        case "observe":
            election = client.election(FREE)
            with closing(election.observe()) as observer:
                assert next(observer) is None
                with election.campaign("value"):
                    assert next(observer) is not None
        case "renew":
            lock = client.acquire(FREE)
            lock.renew()
            release(lock)
        case "attach":
            token = client.acquire(FREE).detach()
            release(client.attach(FREE, token))
        case "evict":
            token = client.acquire(FREE).detach()
            assert client.evict(FREE)
            client.release(FREE, token)
        case "force":
            client.acquire(FREE).detach()
            assert client.force_release(FREE)
        case "connect":
            with Client(url) as new_client:
                release(new_client.acquire(FREE))
        case "nested":
            with ExitStack() as scopes:
                for key in keys:
                    scopes.enter_context(client.lock(key))
        case "list":
            page = client.locks(f"listed:{size}:", limit=size)
            assert len(page.locks) == size
        case "holders":
            holders = client.holders(f"readers:{size}", limit=size)
            assert len(holders.first) == size
        case _:
            raise ValueError(f"unknown feature {feature!r}")


def repeat(client: Client, url: str, feature: str, size: int, seconds: float) -> int:
    keys = [f"key:{number}" for number in range(size)]
    end = monotonic() + seconds
    count = 0
    while count == 0 or monotonic() < end:
        run(client, url, feature, keys)
        count += 1
    return count


def hold(client: Client, size: int, seconds: float) -> list[Lock]:
    start = monotonic()
    locks = []
    for number in range(size):
        sleep(max(start + seconds * number / size - monotonic(), 0))
        locks.append(client.acquire(f"held:{os.getpid()}:{number}"))
    return locks


def main() -> None:
    connect = cache(Client)
    held: list[Lock] = []

    for line in sys.stdin:
        url, feature, size, seconds = line.split()
        if feature == "hold":
            held = hold(connect(url), int(size), float(seconds))
            count = len(held)
        elif feature == "held":
            count = sum(lock.held for lock in held)
        else:
            count = repeat(connect(url), url, feature, int(size), float(seconds))
        print(count, flush=True)


if __name__ == "__main__":
    main()
