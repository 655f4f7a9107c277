"""How the asyncio client reports a lost lock: `on_lost` and `wait_lost()`."""

import asyncio
import concurrent.futures
import contextvars
import threading
from typing import Any

import pytest

import fairlock
from async_helpers import timeout
from conftest import SHORT_LEASE, TIMEOUT, until


def test_wait_lost_wakes_every_waiter(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with (
            fairlock.AsyncClient(address) as client,
            fairlock.AsyncClient(address) as operator,
        ):
            reasons: list[str] = []
            lock = await client.acquire("key", on_lost=reasons.append)
            waiting = [asyncio.create_task(lock.wait_lost()) for _ in range(3)]

            # Cancelling some waits must not affect the others.
            for _ in range(3):
                with pytest.raises((asyncio.TimeoutError, TimeoutError)):
                    await asyncio.wait_for(lock.wait_lost(), 0.01)

            await operator.release("key", lock.token)
            assert await asyncio.gather(*waiting) == ["taken"] * 3
            assert await lock.wait_lost() == "taken"
            assert reasons == ["taken"]
            assert await lock.release() is False

            # A release also ends the wait, but is not a loss.
            lock = await client.acquire("key", on_lost=reasons.append)
            waiter = asyncio.create_task(lock.wait_lost())
            await asyncio.sleep(0)  # Starts the wait.
            await lock.release()
            assert await waiter == "released"
            assert await lock.wait_lost() == "released"
            assert lock.lost_reason is None
            assert reasons == ["taken"]

    run_loop(main())


@pytest.mark.parametrize("lost", [True, False])
def test_wait_lost_on_several_loops(address: str, lost: bool) -> None:
    loops = [asyncio.new_event_loop() for _ in range(3)]
    threads = [threading.Thread(target=loop.run_forever, daemon=True) for loop in loops]
    for thread in threads:
        thread.start()

    def on(loop: asyncio.AbstractEventLoop, work: Any) -> "concurrent.futures.Future[Any]":
        return asyncio.run_coroutine_threadsafe(work, loop)

    async def noop() -> None:
        pass

    with fairlock.Client(address) as operator:
        client = fairlock.AsyncClient(address)
        lock = on(loops[0], client.acquire("key")).result(TIMEOUT)

        waiting = []
        for loop in [*loops, *loops]:
            waiting.append(on(loop, lock.wait_lost()))
            # Tasks start in order, so the wait has begun once this returns.
            on(loop, noop()).result(TIMEOUT)

        if lost:
            assert operator.release("key", lock.token)
            # The renewal fails whether or not the server's notification has arrived.
            with pytest.raises(fairlock.LockLost):
                on(loops[2], lock.renew()).result(TIMEOUT)
        else:
            assert on(loops[2], lock.release()).result(TIMEOUT) is True

        expected = "taken" if lost else "released"
        assert [waiter.result(TIMEOUT) for waiter in waiting] == [expected] * len(waiting)
        assert on(loops[1], lock.wait_lost()).result(TIMEOUT) == expected
        on(loops[0], client.close()).result(TIMEOUT)

    for loop, thread in zip(loops, threads, strict=True):
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT)
        loop.close()


def test_on_lost_runs_on_loop_in_callers_context(address: str) -> None:
    async def main() -> None:
        called = asyncio.Event()
        thread = threading.get_ident()

        def on_lost(reason: str) -> None:
            assert asyncio.get_running_loop() is loop
            assert threading.get_ident() == thread
            assert request.get() == 42
            called.set()

        loop = asyncio.get_running_loop()
        request = contextvars.ContextVar[int]("request")

        async with fairlock.AsyncClient(address) as client:
            # The loop starts to watch for results here, in a context that lacks the value.
            await client.connect()
            request.set(42)

            lock = await client.acquire("key", lease=SHORT_LEASE, on_lost=on_lost)
            await called.wait()
            assert not lock.held

    asyncio.run(main())


def test_on_lost_exception_does_not_stall_batch(run_loop: Any, address: str) -> None:
    def fail(reason: str) -> None:
        raise ArithmeticError(reason)

    async def main() -> None:
        reported: list[type] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(type(context["exception"])))

        async with timeout(), fairlock.AsyncClient(address) as client:
            locks = [
                await client.acquire(f"key:{n}", lease=SHORT_LEASE, on_lost=fail) for n in range(3)
            ]
            waiters = asyncio.gather(*(lock.wait_lost() for lock in locks))
            await asyncio.sleep(0)  # Starts the waits.

            # Block the loop so that all results arrive in one batch.
            until(lambda: all(lock.lost_reason for lock in locks))

            assert await waiters == ["expired"] * 3
        assert reported == [ArithmeticError] * 3

    run_loop(main())
