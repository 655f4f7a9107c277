#!/usr/bin/env python3
"""Compares fairlock with redis-py's Lock in acquire/release pairs per second.

Starts FAIRLOCK_BIN (default: fairlock) and redis-server, both in memory. The clients alternate in
every round so that background load affects them equally. Use release builds.
"""

import argparse
import asyncio
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from statistics import median
from typing import Any

import redis
import redis.asyncio

import fairlock

HOST = "127.0.0.1"


@contextmanager
def server(*command: str) -> Iterator[int]:
    """Run `command` with `{port}` replaced by a free port, and yield the port once it is open."""
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
    args = [arg.format(port=port) for arg in command]
    with subprocess.Popen(args, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            while not is_listening(port):
                if process.poll() is not None:
                    raise SystemExit(f"{args[0]} exited with status {process.returncode}")
                time.sleep(0.05)
            yield port
        finally:
            process.terminate()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def blocking_rate(new_client: Callable[[], Any], seconds: float, **options: float) -> float:
    with new_client() as client:
        with client.lock("warm-up", **options):
            pass
        pairs, start = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - start) < seconds:
            with client.lock("key", **options):
                pairs += 1
        return pairs / elapsed


def asyncio_rate(
    new_client: Callable[[], Any], seconds: float, tasks: int, **options: float
) -> float:
    async def worker(client: Any, key: str, deadline: float) -> int:
        pairs = 0
        while pairs == 0 or time.perf_counter() < deadline:
            async with client.lock(key, **options):
                pairs += 1
        return pairs

    async def measure() -> float:
        keys = [f"key:{n}" for n in range(tasks)]
        async with new_client() as client:
            await asyncio.gather(*(worker(client, key, 0) for key in keys))  # Opens connections.
            start = time.perf_counter()
            pairs = await asyncio.gather(*(worker(client, key, start + seconds) for key in keys))
            return sum(pairs) / (time.perf_counter() - start)

    return asyncio.run(measure())


def compare(
    name: str, rounds: int, subject: Callable[[], float], baseline: Callable[[], float]
) -> None:
    samples = [(subject(), baseline()) for _ in range(rounds)]
    ratios = [a / b for a, b in samples]
    print(
        f"{name:18} fairlock {median(a for a, _ in samples):7,.0f}/s"
        f"   redis-py {median(b for _, b in samples):7,.0f}/s"
        f"   median ratio {median(ratios):.1f} (min {min(ratios):.1f}, max {max(ratios):.1f})",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1, help="duration of each measurement")
    parser.add_argument("--rounds", type=int, default=9, help="measurements per client")
    args = parser.parse_args()
    binary = os.environ.get("FAIRLOCK_BIN", "fairlock")
    with (
        server(binary, "serve", "--ephemeral", "--listen", HOST + ":{port}") as port,
        server("redis-server", "--save", "", "--bind", HOST, "--port", "{port}") as redis_port,
    ):
        address = f"{HOST}:{port}"
        blocking = partial(blocking_rate, seconds=args.seconds)
        compare(
            "blocking",
            args.rounds,
            partial(blocking, lambda: fairlock.Client(address), lease=30),
            partial(blocking, lambda: redis.Redis(host=HOST, port=redis_port), timeout=30),
        )
        for tasks in (1, 64):
            rate = partial(asyncio_rate, seconds=args.seconds, tasks=tasks)
            compare(
                f"asyncio, tasks={tasks}",
                args.rounds,
                partial(rate, lambda: fairlock.AsyncClient(address), lease=30),
                partial(rate, lambda: redis.asyncio.Redis(host=HOST, port=redis_port), timeout=30),
            )


if __name__ == "__main__":
    main()
