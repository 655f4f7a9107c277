"""How clients work with event loops that block, stop, close, are interrupted or share a client."""

import asyncio
import contextlib
import gc
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

import fairlock
from async_helpers import eventually, has_state
from conftest import LOOPS, POLL_INTERVAL, TIMEOUT, until
from fairlock import _native
from fairlock._event_loop import _LoopDispatcher, get_dispatcher

# A renewal is due after a third of this lease, so it may be 2 s late on a busy machine.
RENEWED_LEASE = 3
# A lock with that lease survives this long only if it is renewed.
HOLD_TIME = 1.5 * RENEWED_LEASE


def run_until(loop: asyncio.AbstractEventLoop, condition: Callable[[], object]) -> None:
    """Run `loop` until `condition` is true, and leave it stopped."""
    while not condition():
        loop.run_until_complete(asyncio.sleep(POLL_INTERVAL))


def allow_abandoning(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging an error if `task` is destroyed while it is pending."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]


def test_closed_loops_leak_no_descriptors(address: str) -> None:
    client = fairlock.AsyncClient(address)
    # Both numbers are arbitrary: one leaked descriptor for any loop changes the count.
    concurrent_tasks = 20
    loops_per_kind = 3

    async def work(key: str) -> None:
        async with client.lock(key):
            await asyncio.sleep(0)

    async def main() -> None:
        async with client.lock("key"):
            pass
        await asyncio.gather(*(work(f"key:{number}") for number in range(concurrent_tasks)))

    # Count the open descriptors after each loop that is closed by hand.
    counts = []
    for new_loop in list(LOOPS.values()) * loops_per_kind:
        loop = new_loop()
        loop.run_until_complete(main())
        loop.close()
        del loop
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))

    # Do the same for the loops of asyncio.run().
    for _ in range(loops_per_kind):
        asyncio.run(main())
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))

    # The client and libuv keep descriptors from their first use. The second loop is the first
    # uvloop, so its count is the baseline.
    _, baseline, *later = counts
    assert later == [baseline] * len(later)
    asyncio.run(client.close())


def test_collected_loop_cancels_its_calls(address: str, client: fairlock.Client) -> None:
    async_client = fairlock.AsyncClient(address)
    held = client.acquire("key")

    def abandon_queued_acquire() -> weakref.ref[asyncio.AbstractEventLoop]:
        loop = asyncio.new_event_loop()
        task = loop.create_task(async_client.acquire("key"))
        allow_abandoning(task)
        run_until(loop, lambda: client.inspect("key").waiters)
        loop.close()
        return weakref.ref(loop)

    # The pending call does not keep its loop alive.
    loop = abandon_queued_acquire()
    gc.collect()
    assert loop() is None

    until(lambda: client.inspect("key").waiters == 0)
    held.release()


def test_grant_for_closed_loop_is_released(address: str, client: fairlock.Client) -> None:
    async_client = fairlock.AsyncClient(address)
    held = client.acquire("key")

    loop = asyncio.new_event_loop()
    task = loop.create_task(async_client.acquire("key"))
    allow_abandoning(task)
    run_until(loop, lambda: client.inspect("key").waiters)

    # The key passes to the dead task's request, and must not stay there. The wait is shorter than
    # the default lease, so an expiry cannot free the key in time.
    loop.close()
    held.release()
    with client.lock("key", wait=TIMEOUT):
        pass

    # The task is destroyed only now, so that its destruction cannot have caused the release.
    del task
    gc.collect()
    asyncio.run(async_client.close())


class QueuedTask(NamedTuple):
    task: asyncio.Task[None]
    # Receives the lock once the task has entered its block.
    locks: list[fairlock.AsyncLock]


@contextlib.contextmanager
def queued_task(address: str, loop: asyncio.AbstractEventLoop) -> Iterator[QueuedTask]:
    """Start a task that never leaves its block on "key", and run `loop` until it is queued."""
    client = fairlock.AsyncClient(address)
    locks: list[fairlock.AsyncLock] = []

    async def hold() -> None:
        async with client.lock("key", raise_on_lost=False) as lock:
            locks.append(lock)
            await asyncio.Event().wait()

    coroutine = hold()
    task = loop.create_task(coroutine)
    allow_abandoning(task)
    while not loop.run_until_complete(client.inspect("key")).waiters:
        pass

    try:
        yield QueuedTask(task, locks)
    finally:
        with contextlib.suppress(RuntimeError):  # The scope's exit has no loop.
            coroutine.close()
        asyncio.run(client.close())


def enter_blocking_scope(client: fairlock.Client) -> None:
    """Lock "key" with the blocking client, from a task of a new event loop."""

    async def main() -> None:
        with client.lock("key"):
            pass

    asyncio.run(main())


@pytest.mark.parametrize("kind", LOOPS)
@pytest.mark.parametrize("state", ["queued", "cancelled", "lost"])
def test_task_of_closed_loop_is_no_deadlock(
    address: str, client: fairlock.Client, kind: str, state: str
) -> None:
    """A blocking scope refuses to wait behind a task of its thread, unless that task is dead."""
    loop = LOOPS[kind]()
    blocker = client.acquire("key")
    with queued_task(address, loop) as queued:
        if state == "cancelled":
            queued.task.cancel()  # The loop is stopped, so the task does not handle this.
        if state == "lost":
            # The task enters its block, and then loses the lock.
            blocker.release()
            run_until(loop, lambda: queued.locks)
            assert client.force_release("key")
            with pytest.raises(fairlock.LockLost):
                loop.run_until_complete(queued.locks[0].renew())

        # A loop that has only stopped can still resume its task.
        with pytest.raises(fairlock.WouldDeadlock):
            enter_blocking_scope(client)

        # A closed loop cannot, so the scope now acquires the key.
        loop.close()
        gc.collect()
        blocker.release()  # This does nothing in the state "lost", which has released it above.
        enter_blocking_scope(client)


@pytest.mark.parametrize("kept_by", ["future", "dispatcher"])
def test_grant_that_closed_loop_keeps_is_a_deadlock(
    address: str, client: fairlock.Client, kept_by: str
) -> None:
    """The dead task holds the key and can never release it."""
    loop = asyncio.new_event_loop()
    blocker = client.acquire("key")
    with queued_task(address, loop) as queued:
        blocker.release()

        dispatcher = None
        if kept_by == "dispatcher":
            # This reference keeps the dispatcher, and the grant in its queue, after the close.
            dispatcher = get_dispatcher(loop)
        else:
            # Run one iteration at a time, so that the future has the grant before the task resumes.
            while not queued.task._fut_waiter.done():  # type: ignore[attr-defined]
                loop.stop()
                loop.run_forever()
        loop.close()

        assert client.locked("key")
        with pytest.raises(fairlock.WouldDeadlock):
            enter_blocking_scope(client)
        del dispatcher  # Releases its grant while the client is still open.


def test_client_outlives_its_first_loop(run_loop: Any, address: str) -> None:
    async def make() -> fairlock.AsyncClient:
        client = fairlock.AsyncClient(address)
        async with client.lock("key"):
            return client

    async def use() -> None:
        # After a missed wake-up, each call would hang, or wait a second or more for a ping. With
        # two calls in each round, those waits would add up to twice the timeout.
        rounds = TIMEOUT
        for _ in range(rounds):
            async with client.lock("key"):
                pass

    # Each call of `run_loop` has its own loop.
    client = run_loop(make())
    for _ in range(2):
        run_loop(asyncio.wait_for(use(), TIMEOUT))
    run_loop(client.close())


def test_keep_alive_after_first_loop_stops(address: str) -> None:
    """The loop on which the client connected stays open, but never runs again."""
    first = asyncio.new_event_loop()
    warm_up_rounds = 20  # An arbitrary amount of traffic on that loop.
    attempt_interval = 0.01

    async def connect() -> fairlock.AsyncClient:
        client = fairlock.AsyncClient(address)
        await client.connect()
        for _ in range(warm_up_rounds):
            async with client.lock("other"):
                pass
        return client

    async def main(client: fairlock.AsyncClient) -> None:
        async with client, client.lock("key", lease=RENEWED_LEASE, keep_alive=True) as lock:
            # Keep the client busy with attempts that must all fail.
            deadline = time.monotonic() + HOLD_TIME
            attempts = []
            while time.monotonic() < deadline:
                attempts.append(asyncio.create_task(client.try_acquire("key")))
                await asyncio.sleep(attempt_interval)

            completed = sum(task.done() for task in attempts)
            assert lock.held
            # The results arrive on this loop. Half is a generous allowance for those in flight.
            assert completed > len(attempts) / 2
            async with asyncio.timeout(TIMEOUT):
                assert await asyncio.gather(*attempts) == [None] * len(attempts)

    client = first.run_until_complete(connect())
    asyncio.run(main(client))
    first.close()


def test_threads_with_own_loops_share_client(address: str) -> None:
    client = fairlock.AsyncClient(address)
    thread_count = 4
    increments = 50
    counter = 0

    async def main() -> None:
        nonlocal counter
        for _ in range(increments):
            async with client.lock("counter"):
                before = counter
                await asyncio.sleep(0)
                counter = before + 1

    threads = [
        threading.Thread(target=lambda: asyncio.run(main()), daemon=True)
        for _ in range(thread_count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert counter == thread_count * increments


def test_blocking_scope_in_a_loop_callback(run_loop: Any, client: fairlock.Client) -> None:
    """A callback has no task. It can reenter its own block, but not the block of a task."""
    scope = client.lock("key", reentrant=True)

    def reenter(result: asyncio.Future[bool]) -> None:
        try:
            with scope as outer, scope as inner:
                result.set_result(inner is outer)
        except Exception as error:
            result.set_exception(error)

    async def call_back() -> bool:
        loop = asyncio.get_running_loop()
        result: asyncio.Future[bool] = loop.create_future()
        loop.call_soon(reenter, result)
        return await result

    async def main() -> None:
        assert await call_back()
        with scope, pytest.raises(fairlock.WouldDeadlock, match="event loop"):
            await call_back()

    run_loop(main())


def test_signal_handler_that_raises_loses_no_wakeup(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler raises after the wakeup has been read, but before the result is dispatched."""

    def read_and_raise(dispatcher: _LoopDispatcher) -> bool:
        monkeypatch.undo()  # Raise only once.
        dispatcher.read_wakeup()
        raise TimeoutError("raised by a signal handler")

    async def main() -> None:
        # Collect the exceptions that the loop would log.
        reported: list[object] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(context.get("exception")))
        monkeypatch.setattr(_LoopDispatcher, "read_wakeup", read_and_raise)

        client = fairlock.AsyncClient(address)
        assert not await asyncio.wait_for(client.locked("key"), TIMEOUT)
        assert any(isinstance(error, TimeoutError) for error in reported)
        await client.close()

    asyncio.run(main())


def test_corked_release_is_sent_while_loop_blocks(
    run_loop: Any, address: str, client: fairlock.Client
) -> None:
    """Corked requests wait for `uncork()`, but must also be sent if the loop never calls it."""
    acquired = threading.Event()

    def wait() -> None:
        with client.lock("key"):
            acquired.set()

    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            await async_client.connect()
            lock = await async_client.acquire("key")
            thread = threading.Thread(target=wait, daemon=True)
            thread.start()
            await eventually(lambda: has_state(async_client, "key", waiters=1))

            # cork() buffers this thread's requests. The coroutine's first step submits the release.
            _native.cork()
            release = lock.release()
            release.send(None)

            # This blocks the loop. The limit is below the 5 s after which an idle connection sends
            # a ping, which would flush the release anyway.
            flush_timeout = 3
            assert acquired.wait(flush_timeout)
            thread.join()

            release.close()
            _native.uncork()

    run_loop(main())


def test_keep_alive_while_loop_blocks(address: str, client: fairlock.Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            async with async_client.lock("key", lease=RENEWED_LEASE, keep_alive=True) as lock:
                time.sleep(HOLD_TIME)
                assert lock.held
                assert client.inspect("key").token == lock.token

    asyncio.run(main())
