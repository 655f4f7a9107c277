"""Cancelling a task during a call of the asyncio client."""

import asyncio
import itertools
import time
from typing import Any

import pytest

import fairlock
from async_helpers import eventually, has_state
from conftest import TIMEOUT, until


@pytest.mark.slow
def test_cancelled_acquires_leave_no_state(
    run_loop: Any, address: str, client: fairlock.Client
) -> None:
    """Cancels before the task starts, while it is queued, and as the grant arrives."""
    # Whether another lock holds the key, and when it is released relative to the cancellation.
    blockers = ["none", "released before", "released after"]
    # The number of loop iterations before the cancellation. With 0, the task has not started. The
    # upper limit is arbitrary, and gives a grant a few iterations to arrive.
    delays = range(7)
    # The outcome of a case depends on when the reply arrives, so each case is repeated.
    repetitions = 15
    # This exceeds the timeout of a test in pyproject.toml, so an expiry cannot hide a leaked grant.
    long_lease = 600

    async def cancel_acquire(async_client: fairlock.AsyncClient, blocker: str, delay: int) -> None:
        held = None if blocker == "none" else await async_client.acquire("key")
        task = asyncio.create_task(async_client.acquire("key", lease=long_lease))
        for _ in range(delay):
            await asyncio.sleep(0)
        if held and blocker == "released before":
            await held.release()

        # The task may have completed already, in which case its lock must be released.
        task.cancel()
        try:
            lock = await task
        except asyncio.CancelledError:
            pass
        else:
            await lock.release()

        if held and blocker == "released after":
            await held.release()

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            for _, delay, blocker in itertools.product(range(repetitions), delays, blockers):
                await cancel_acquire(async_client, blocker, delay)

            await eventually(lambda: has_state(async_client, "key", held=False, waiters=0))

    run_loop(main())
    status = client.status()
    assert (status.held, status.waiting) == (0, 0)


def test_cancel_after_grant_releases(address: str, client: fairlock.Client) -> None:
    """The task is cancelled after its future resolves, and the traceback keeps the lock alive."""
    # The test cannot observe when the grant reaches the client. It allows this time for that, and
    # repeats the scenario in case the grant is late.
    reply_time = 0.05
    repetitions = 20

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            task = asyncio.create_task(async_client.acquire("key"))
            await asyncio.sleep(0)

            # Block the loop until the grant waits in the client's completion queue.
            until(lambda: client.inspect("key").held)
            time.sleep(reply_time)

            # The next iteration resolves the future. The one after it cancels the task, just before
            # the task would resume.
            loop = asyncio.get_running_loop()
            loop.call_soon(lambda: loop.call_soon(task.cancel))

            # Keep the traceback, so that garbage collection cannot release the lock.
            with pytest.raises(asyncio.CancelledError) as _traceback:
                await task
            await eventually(lambda: has_state(async_client, "key", held=False))

    for _ in range(repetitions):
        asyncio.run(main())


def test_cancelled_scope_releases(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            entered = asyncio.Event()

            async def work() -> None:
                async with client.lock("key"):
                    entered.set()
                    await asyncio.Event().wait()  # Waits until the task is cancelled.

            task = asyncio.create_task(work())
            await entered.wait()

            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert await has_state(client, "key", held=False)

    run_loop(main())


def test_cancelled_release_continues(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            lock = await client.acquire("key")
            task = asyncio.create_task(lock.release())
            await asyncio.sleep(0)  # The task's first step submits the release.

            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await eventually(lambda: has_state(client, "key", held=False))

    run_loop(main())


def test_cancelled_attach_keeps_lock(address: str, client: fairlock.Client) -> None:
    """The task is cancelled after each of its first steps, on a separate key each time."""
    # These range from a task that has not started to one that normally has completed.
    step_counts = range(5)

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            for steps in step_counts:
                key = f"key:{steps}"
                lock = await async_client.acquire(key)
                token = lock.detach()

                task = asyncio.create_task(async_client.attach(key, token))
                for _ in range(steps):
                    await asyncio.sleep(0)
                    client.status()  # Blocks the loop while the reply arrives.

                # If the task has completed, detach its lock again, so that the key stays held.
                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled():
                    task.result().detach()

            # An attach that completes still takes over its lock, and releases it on exit.
            own_token = client.acquire("own").detach()
            async with await async_client.attach("own", own_token):
                assert await async_client.locked("own")

        # No cancellation has released its lock.
        held_keys = {lock.key for lock in client.locks().locks}
        assert held_keys == {f"key:{steps}" for steps in step_counts}

    asyncio.run(main())


def test_wait_for_timeout_leaves_the_queue(run_loop: Any, address: str) -> None:
    time_to_queue = 0.05  # Normally enough for the request to reach the server's queue.

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            async with client.lock("key"):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(client.acquire("key"), time_to_queue)
                await eventually(lambda: has_state(client, "key", waiters=0))

            lock = await asyncio.wait_for(client.acquire("key"), TIMEOUT)
            await lock.release()

    run_loop(main())
