"""How the asyncio client reports a lost lock: `on_lost` and `wait_lost()`."""

import asyncio
import contextvars
import threading
from typing import Any

import pytest

import fairlock
from conftest import SHORT_LEASE, TIMEOUT, until


def test_wait_lost_wakes_every_waiter(run_loop: Any, address: str) -> None:
    waiter_count = 3

    async def main() -> None:
        async with (
            fairlock.AsyncClient(address) as client,
            fairlock.AsyncClient(address) as operator,
        ):
            reasons: list[str] = []
            lock = await client.acquire("key", on_lost=reasons.append)
            waiting = [asyncio.create_task(lock.wait_lost()) for _ in range(waiter_count)]

            # Cancelling as many further waits must not affect these.
            for _ in range(waiter_count):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(lock.wait_lost(), timeout=0.01)

            # A loss ends every wait, including a later one.
            await operator.release("key", lock.token)
            assert await asyncio.gather(*waiting) == ["taken"] * waiter_count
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
    """One loop acquires the lock and another ends it. That must wake the waiters of all loops."""
    acquiring_loop = asyncio.new_event_loop()
    ending_loop = asyncio.new_event_loop()
    observing_loop = asyncio.new_event_loop()

    loops = [acquiring_loop, ending_loop, observing_loop]
    threads = [threading.Thread(target=loop.run_forever, daemon=True) for loop in loops]
    for thread in threads:
        thread.start()

    def run_on(loop: asyncio.AbstractEventLoop, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, loop).result(TIMEOUT)

    with fairlock.Client(address) as operator:
        client = fairlock.AsyncClient(address)
        lock = run_on(acquiring_loop, client.acquire("key"))

        # Start two waits on each loop.
        waiting = []
        for loop in [*loops, *loops]:
            waiting.append(asyncio.run_coroutine_threadsafe(lock.wait_lost(), loop))
            # Tasks start in order, so the wait has begun once this returns.
            run_on(loop, asyncio.sleep(0))

        if lost:
            assert operator.release("key", lock.token)
            # The renewal fails whether or not the server's notification has arrived.
            with pytest.raises(fairlock.LockLost):
                run_on(ending_loop, lock.renew())
        else:
            assert run_on(ending_loop, lock.release()) is True

        expected = "taken" if lost else "released"
        assert [waiter.result(TIMEOUT) for waiter in waiting] == [expected] * len(waiting)
        assert run_on(observing_loop, lock.wait_lost()) == expected
        run_on(acquiring_loop, client.close())

    for loop, thread in zip(loops, threads, strict=True):
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT)
        loop.close()


def test_on_lost_runs_on_loop_in_callers_context(address: str) -> None:
    request = contextvars.ContextVar[str]("request")

    async def main() -> None:
        called = asyncio.Event()
        seen: dict[str, object] = {}

        def on_lost(reason: str) -> None:
            seen["thread"] = threading.get_ident()
            seen["loop"] = asyncio.get_running_loop()
            seen["request"] = request.get(None)
            called.set()

        async with asyncio.timeout(TIMEOUT), fairlock.AsyncClient(address) as client:
            # The loop starts to watch for results here, in a context that lacks the value.
            await client.connect()
            request.set("the caller's")

            lock = await client.acquire("key", lease=SHORT_LEASE, on_lost=on_lost)
            await called.wait()
            assert not lock.held

        assert seen["thread"] == threading.get_ident()
        assert seen["loop"] is asyncio.get_running_loop()
        assert seen["request"] == "the caller's"

    asyncio.run(main())


def test_on_lost_exception_does_not_stall_batch(run_loop: Any, address: str) -> None:
    keys = ["a", "b", "c"]

    def fail(reason: str) -> None:
        raise ArithmeticError(reason)

    async def main() -> None:
        reported: list[type] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(type(context["exception"])))

        async with asyncio.timeout(TIMEOUT), fairlock.AsyncClient(address) as client:
            locks = [await client.acquire(key, lease=SHORT_LEASE, on_lost=fail) for key in keys]
            waiters = asyncio.gather(*(lock.wait_lost() for lock in locks))
            await asyncio.sleep(0)  # Starts the waits.

            # Block the loop so that all results arrive in one batch.
            until(lambda: all(lock.lost_reason for lock in locks))

            assert await waiters == ["expired"] * len(keys)
        assert reported == [ArithmeticError] * len(keys)

    run_loop(main())
