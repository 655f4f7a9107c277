"""Cancelling a task during a call of the asyncio client."""

import asyncio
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

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            for number in range(300):
                # The periods 3 and 7 are coprime, so every blocker meets every delay.
                blocker = ["none", "released before", "released after"][number % 3]
                steps = number % 7

                held = None if blocker == "none" else await async_client.acquire("key")
                task = asyncio.create_task(async_client.acquire("key"))
                for _ in range(steps):
                    await asyncio.sleep(0)
                if held and blocker == "released before":
                    await held.release()

                task.cancel()
                try:
                    lock = await task
                except asyncio.CancelledError:
                    pass
                else:
                    await lock.release()
                if held and blocker == "released after":
                    await held.release()

            await eventually(lambda: has_state(async_client, "key", held=False, waiters=0))

    run_loop(main())
    assert (client.status().held, client.status().waiting) == (0, 0)


def test_cancel_after_grant_releases(address: str, client: fairlock.Client) -> None:
    """The task is cancelled after its future resolves, and the traceback keeps the lock alive."""

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            task = asyncio.create_task(async_client.acquire("key"))
            await asyncio.sleep(0)

            # Block the loop until the grant is queued, then cancel just after it is dispatched.
            until(lambda: client.inspect("key").held)
            time.sleep(0.05)
            asyncio.get_running_loop().call_soon(
                lambda: asyncio.get_running_loop().call_soon(task.cancel)
            )

            with pytest.raises(asyncio.CancelledError) as _traceback:
                await task
            await eventually(lambda: has_state(async_client, "key", held=False))

    for _ in range(20):
        asyncio.run(main())


def test_cancelled_scope_releases(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            entered = asyncio.Event()

            async def work() -> None:
                async with client.lock("key"):
                    entered.set()
                    await asyncio.sleep(60)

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

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            for steps in range(5):
                key = f"key:{steps}"
                lock = await async_client.acquire(key)
                token = lock.detach()
                task = asyncio.create_task(async_client.attach(key, token))
                for _ in range(steps):
                    await asyncio.sleep(0)
                    client.status()  # Blocks the loop while the reply arrives.

                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled():
                    task.result().detach()

            # An attach that completes still takes over its lock, and releases it on exit.
            own_token = client.acquire("own").detach()
            async with await async_client.attach("own", own_token):
                assert await async_client.locked("own")

        # No cancellation has released its lock.
        assert {lock.key for lock in client.locks().locks} == {f"key:{n}" for n in range(5)}

    asyncio.run(main())


def test_wait_for_timeout_leaves_the_queue(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            async with client.lock("key"):
                # The two errors are distinct classes before Python 3.11.
                with pytest.raises((asyncio.TimeoutError, TimeoutError)):
                    await asyncio.wait_for(client.acquire("key"), 0.05)
                await eventually(lambda: has_state(client, "key", waiters=0))

            lock = await asyncio.wait_for(client.acquire("key"), TIMEOUT)
            await lock.release()

    run_loop(main())
