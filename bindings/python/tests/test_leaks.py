"""Leaks of memory, file descriptors and threads."""

import asyncio
import contextlib
import gc
import os
import pathlib
import threading
from collections.abc import Callable

import fairlock
from conftest import until

# The number of acquire-release pairs, which a test divides among its rounds.
PAIRS = int(os.environ.get("FAIRLOCK_TEST_PAIRS", "20000"))
# The first rounds warm up caches, and the growth is measured over the others.
WARM_UP_ROUNDS = 2
MEASURED_ROUNDS = 2
PAIRS_PER_ROUND = PAIRS // (WARM_UP_ROUNDS + MEASURED_ROUNDS)
# An empirical margin for the allocators, in bytes. By default, it tolerates about 400 bytes per
# measured pair. Finding a smaller leak needs more pairs.
MAX_GROWTH = 4 << 20


def rss() -> int:
    with open("/proc/self/statm") as file:
        _size, resident_pages, *_ = file.read().split()
    return int(resident_pages) * os.sysconf("SC_PAGE_SIZE")


def io_threads() -> int:
    """Count the client's background threads, excluding those of the embedded server."""
    names = []
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError):  # The thread may have exited meanwhile.
            names.append(pathlib.Path(f"/proc/self/task/{thread}/comm").read_text())
    return names.count("fairlock\n")


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def rss_growth(work: Callable[[], object]) -> int:
    """Call `work` once per round, and return the RSS growth of the measured rounds in bytes."""

    def run_rounds(count: int) -> None:
        for _ in range(count):
            work()
            gc.collect()

    run_rounds(WARM_UP_ROUNDS)
    before = rss()
    run_rounds(MEASURED_ROUNDS)
    return rss() - before


def test_acquire_and_release_leak_no_memory(client: fairlock.Client) -> None:
    def work() -> None:
        for number in range(PAIRS_PER_ROUND):
            # The callback is never called, but its registration must be freed too.
            with client.lock(f"key:{number}", on_lost=print):
                pass

    assert rss_growth(work) < MAX_GROWTH


def test_failed_try_acquire_leaks_no_memory(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    with other.lock("key"):

        def work() -> None:
            for _ in range(PAIRS_PER_ROUND):
                assert client.try_acquire("key") is None

        assert rss_growth(work) < MAX_GROWTH


def test_asyncio_scopes_leak_no_memory(address: str) -> None:
    workers = 64  # Many, so that results arrive in batches.

    async def pairs(client: fairlock.AsyncClient, worker: int) -> None:
        for number in range(PAIRS_PER_ROUND // workers):
            async with client.lock(f"key:{worker}:{number}", on_lost=print):
                pass

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            await asyncio.gather(*(pairs(client, worker) for worker in range(workers)))

    assert rss_growth(lambda: asyncio.run(main())) < MAX_GROWTH


def test_cancelled_calls_leak_no_memory(address: str) -> None:
    # A cancellation takes several iterations of the event loop, so run a tenth as many. By default,
    # the test therefore finds only a leak of more than about 4 KB per repetition.
    repetitions = PAIRS_PER_ROUND // 10

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client, client.lock("key") as lock:
            for _ in range(repetitions):
                # Neither call can complete while the lock is held.
                for call in [client.acquire("key"), lock.wait_lost()]:
                    task = asyncio.ensure_future(call)
                    await asyncio.sleep(0)  # Starts the call.
                    task.cancel()
                    await asyncio.wait([task])

    assert rss_growth(lambda: asyncio.run(main())) < MAX_GROWTH


def test_clients_close_their_sockets(address: str) -> None:
    # This client keeps the shared I/O thread running, so that its descriptors are in the baseline.
    long_lived = fairlock.Client(address)
    long_lived.connect()
    open_before = descriptors()

    # Repeat, so that a leak outweighs any descriptors that earlier tests are still closing.
    rounds = 20
    closed_clients = 3
    dropped_clients = 2
    for _ in range(rounds):
        clients = [fairlock.Client(address) for _ in range(closed_clients + dropped_clients)]
        for client in clients:
            with client.lock("key"):
                pass
        assert io_threads() == 1

        # Close some clients, and leave the others to the garbage collector.
        for client in clients[:closed_clients]:
            client.close()
        del client, clients
        gc.collect()

    until(lambda: descriptors() <= open_before)
    long_lived.close()


def test_clients_share_one_thread(address: str) -> None:
    fairlock.Client(address).close()  # Starts the log thread.
    before = threading.active_count()

    client_count = 20
    clients = [fairlock.Client(address) for _ in range(client_count)]
    for client in clients:
        client.connect()
    assert threading.active_count() == before
    assert io_threads() == 1

    for client in clients:
        client.close()
