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
ROUNDS = 4
# In bytes. Growth is measured over half of the rounds, so by default this tolerates about 400 bytes
# per pair. Finding a smaller leak needs more pairs.
MAX_GROWTH = 4 << 20


def rss() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def io_threads() -> int:
    """Count the client's background threads, excluding those of the embedded server."""
    names = []
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError):
            names.append(pathlib.Path(f"/proc/self/task/{thread}/comm").read_text())
    return names.count("fairlock\n")


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def rss_growth(work: Callable[[], object]) -> int:
    """Return the RSS growth in bytes, ignoring the first rounds, which warm up caches."""
    sizes = []
    for _ in range(ROUNDS):
        work()
        gc.collect()
        sizes.append(rss())
    return sizes[-1] - sizes[ROUNDS // 2 - 1]


def test_acquire_release_memory(client: fairlock.Client) -> None:
    def work() -> None:
        for number in range(PAIRS // ROUNDS):
            # The callback is never called, but its registration must be freed too.
            with client.lock(f"key:{number}", on_lost=print):
                pass

    assert rss_growth(work) < MAX_GROWTH


def test_failed_try_acquire_memory(client: fairlock.Client, other: fairlock.Client) -> None:
    with other.lock("key"):

        def work() -> None:
            for _ in range(PAIRS // ROUNDS):
                assert client.try_acquire("key") is None

        assert rss_growth(work) < MAX_GROWTH


def test_asyncio_memory(address: str) -> None:
    workers = 64

    async def pairs(client: fairlock.AsyncClient, worker: int) -> None:
        for number in range(PAIRS // workers // ROUNDS):
            async with client.lock(f"key:{worker}:{number}", on_lost=print):
                pass

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            await asyncio.gather(*(pairs(client, worker) for worker in range(workers)))

    assert rss_growth(lambda: asyncio.run(main())) < MAX_GROWTH


def test_cancelled_calls_memory(address: str) -> None:
    cancellations = PAIRS // ROUNDS // 10  # Each takes several iterations of the loop.

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client, client.lock("key") as lock:
            for _ in range(cancellations):
                for call in [client.acquire("key"), lock.wait_lost()]:
                    task = asyncio.ensure_future(call)
                    await asyncio.sleep(0)
                    task.cancel()
                    await asyncio.wait([task])

    assert rss_growth(lambda: asyncio.run(main())) < MAX_GROWTH


def test_clients_close_their_sockets(address: str) -> None:
    # This client keeps the shared I/O thread running, so that its descriptors are in the baseline.
    long_lived = fairlock.Client(address)
    long_lived.connect()
    open_before = descriptors()

    for _ in range(20):
        clients = [fairlock.Client(address) for _ in range(5)]
        for client in clients:
            with client.lock("key"):
                pass
        assert io_threads() == 1

        for client in clients[:3]:
            client.close()
        # The other two are garbage collected.
        del client, clients
        gc.collect()

    until(lambda: descriptors() <= open_before)
    long_lived.close()


def test_clients_share_one_thread(address: str) -> None:
    fairlock.Client(address).close()  # Starts the log thread.
    before = threading.active_count()

    clients = [fairlock.Client(address) for _ in range(20)]
    for client in clients:
        client.connect()
    assert threading.active_count() == before
    assert io_threads() == 1

    for client in clients:
        client.close()
