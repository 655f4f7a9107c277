"""The asyncio client: operations, cancellation, lost locks and event loop lifetimes."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import gc
import inspect
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest
import uvloop

import fairlock
from conftest import DEFAULT_LEASE, SHORT_LEASE, TIMEOUT, run, until
from fairlock import _native
from fairlock._event_loop import _LoopDispatcher, get_dispatcher


class NoReaderLoop(asyncio.SelectorEventLoop):
    """Like Windows' proactor loop, supports sock_recv() but not add_reader()."""

    def add_reader(self, *args: object) -> None:
        raise NotImplementedError


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
    "no_add_reader": NoReaderLoop,
}


@pytest.fixture(params=LOOPS)
def run_loop(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, Any]], Any]:
    """Runs a coroutine on a new event loop of each type."""

    def run_on_new_loop(main: Coroutine[Any, Any, Any]) -> Any:
        loop = LOOPS[request.param]()
        try:
            return loop.run_until_complete(main)
        finally:
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()

    return run_on_new_loop


def timeout(limit: float = TIMEOUT) -> Any:
    """Like `asyncio.timeout()`, but without a limit on Python 3.10, which lacks it."""
    if sys.version_info >= (3, 11):
        return asyncio.timeout(limit)

    class NoLimit:
        async def __aenter__(self) -> None: ...
        async def __aexit__(self, *_: object) -> None: ...

    return NoLimit()


async def eventually(condition: Callable[[], Coroutine[Any, Any, object]]) -> None:
    async with timeout():
        while not await condition():
            await asyncio.sleep(0.002)


async def has_state(client: fairlock.AsyncClient, key: str | bytes, **expected: object) -> bool:
    state = await client.inspect(key)
    return all(getattr(state, name) == value for name, value in expected.items())


# Operations


def test_lock_lifecycle(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            await client.connect()

            async with client.lock("order:42", lease=600, wait=60) as lock:
                assert isinstance(lock, fairlock.AsyncLock)
                assert (lock.key, lock.lease, lock.held) == ("order:42", 600, True)
                assert 500 < lock.remaining <= 600
                state = await client.inspect("order:42")
                assert state.held
                assert state.token == lock.token
                assert await client.try_acquire("order:42") is None
                assert f"<fairlock.AsyncLock 'order:42' token {lock.token} held>" == repr(lock)

            assert not lock.held
            assert not (await client.inspect("order:42")).held

            # A longer renewal does not change `lease`.
            async with await client.acquire("order:42") as lock:
                await lock.renew(2 * DEFAULT_LEASE)
                assert lock.lease == DEFAULT_LEASE
                assert lock.remaining > DEFAULT_LEASE
            assert await lock.release() is True

            # After a release by token, the lock's own release reports that it was not held.
            lock_or_none = await client.try_acquire("order:42")
            assert lock_or_none is not None
            assert await client.renew("order:42", lock_or_none.token, 70) is True
            assert await client.release("order:42", lock_or_none.token) is True
            assert await lock_or_none.release() is False

    run_loop(main())


def test_admin_queries(address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address, name="me") as client:
            lock = await client.acquire(b"\xff")
            waiting = asyncio.create_task(client.acquire(b"\xff"))
            await eventually(lambda: has_state(client, b"\xff", waiters=1))

            waiters = await client.waiters(b"\xff", limit=5)
            assert (waiters.count, waiters.first[0].name) == (1, "me")

            page = await client.locks(b"\xff")
            assert [(held.key_bytes, held.token) for held in page.locks] == [(b"\xff", lock.token)]
            assert (await client.status()).waiting == 1

            waiting.cancel()

    asyncio.run(main())


def test_scope_releases_on_exception_and_is_reusable(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            with pytest.raises(ZeroDivisionError):
                async with client.lock("key"):
                    1 / 0  # noqa: B018
            assert await has_state(client, "key", held=False)

            # A scope can be entered again after its exit, but not before.
            scope = client.lock("key")
            for _ in range(2):
                async with scope:
                    with pytest.raises(fairlock.WouldDeadlock):
                        await scope.__aenter__()

            with pytest.raises(RuntimeError, match="not been entered"):
                await scope.__aexit__(None, None, None)

    run_loop(main())


def test_plain_with_suggests_async_with(address: str) -> None:
    scope: Any = fairlock.AsyncClient(address).lock("k")
    with pytest.raises(TypeError, match=r"use `async with client\.lock"), scope:
        pass


def test_other_frameworks_get_advice(address: str) -> None:
    """Like trio, runs the coroutines without an asyncio event loop."""
    client = fairlock.AsyncClient(address)
    for coroutine in client.lock("key").__aenter__(), client.status():
        with pytest.raises(RuntimeError, match="only asyncio"):
            coroutine.send(None)


def test_client_creates_no_tasks(run_loop: Any, address: str) -> None:
    """Applications cancel or await `all_tasks()` at shutdown."""

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client, client.lock("key"):
            assert asyncio.all_tasks() == {asyncio.current_task()}

    run_loop(main())


def test_discarded_lock_stays_held(address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            with pytest.warns(RuntimeWarning, match="discarded"):
                await client.try_acquire("key")
            with pytest.raises(fairlock.WaitTimeout):
                await client.acquire("key", wait=0.1)
            assert await client.force_release("key")

    asyncio.run(main())


def test_unawaited_call_sends_nothing(address: str, client: fairlock.Client) -> None:
    async def main() -> None:
        async_client = fairlock.AsyncClient(address)
        async_client.acquire("key").close()
        await async_client.close()

    asyncio.run(main())
    assert not client.inspect("key").held


def test_asyncio_is_imported_lazily() -> None:
    source = """
        import sys, fairlock

        print("asyncio" in sys.modules)
        fairlock.AsyncClient
        print("asyncio" in sys.modules)
    """
    result = run(source)
    assert result.stdout.split() == ["False", "True"], result.stderr


def test_client_signatures_match() -> None:
    methods = inspect.getmembers(fairlock.Client, inspect.isfunction)
    public = [name for name, _ in methods if not name.startswith("_")]
    assert "acquire" in public

    for name in public:
        blocking = inspect.signature(getattr(fairlock.Client, name))
        asynchronous = inspect.signature(getattr(fairlock.AsyncClient, name))
        assert list(blocking.parameters.values()) == list(asynchronous.parameters.values()), name

    blocking_options = inspect.signature(fairlock.Client).parameters
    asynchronous_options = inspect.signature(fairlock.AsyncClient).parameters
    assert list(blocking_options) == list(asynchronous_options)


# Cancellation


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
            await asyncio.sleep(0)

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
                with pytest.raises((asyncio.TimeoutError, TimeoutError)):
                    await asyncio.wait_for(client.acquire("key"), 0.05)
                await eventually(lambda: has_state(client, "key", waiters=0))

            lock = await asyncio.wait_for(client.acquire("key"), TIMEOUT)
            await lock.release()

    run_loop(main())


# Lost locks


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
            await asyncio.sleep(0)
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
            await asyncio.sleep(0)
            # Block the loop so that all results arrive in one batch.
            until(lambda: all(lock.lost_reason for lock in locks))

            assert await waiters == ["expired"] * 3
        assert reported == [ArithmeticError] * 3

    run_loop(main())


# Event loops that block, stop or close


def test_closed_loops_leak_no_descriptors(address: str) -> None:
    client = fairlock.AsyncClient(address)

    async def main() -> None:
        async with client.lock("key"):
            pass
        await asyncio.gather(*(work(f"key:{number}") for number in range(20)))

    async def work(key: str) -> None:
        async with client.lock(key):
            await asyncio.sleep(0)

    counts = []
    for kind in [*LOOPS.values()] * 3:
        loop = kind()
        loop.run_until_complete(main())
        loop.close()
        del loop
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))
    for _ in range(3):
        asyncio.run(main())
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))

    # The first loop may open descriptors that the client keeps.
    _, baseline, *later = counts
    assert later == [baseline] * len(later)
    asyncio.run(client.close())


def test_collected_loop_cancels_its_calls(address: str, client: fairlock.Client) -> None:
    async_client = fairlock.AsyncClient(address)
    held = client.acquire("key")

    def use() -> "weakref.ref[asyncio.AbstractEventLoop]":
        loop = asyncio.new_event_loop()
        task = loop.create_task(async_client.acquire("key"))
        while not client.inspect("key").waiters:
            loop.run_until_complete(asyncio.sleep(0.002))
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        loop.close()
        return weakref.ref(loop)

    loop = use()
    gc.collect()
    assert loop() is None

    until(lambda: client.inspect("key").waiters == 0)
    held.release()


def test_grant_for_closed_loop_is_released(address: str, client: fairlock.Client) -> None:
    async_client = fairlock.AsyncClient(address)
    held = client.acquire("key")

    loop = asyncio.new_event_loop()
    task = loop.create_task(async_client.acquire("key"))
    while not client.inspect("key").waiters:
        loop.run_until_complete(asyncio.sleep(0.002))

    loop.close()
    held.release()
    with client.lock("key", wait=TIMEOUT):
        pass

    # Destroy the pending task without a warning.
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    del task
    gc.collect()
    asyncio.run(async_client.close())


@contextlib.contextmanager
def queued_task(
    address: str, loop: asyncio.AbstractEventLoop
) -> Iterator[tuple[asyncio.Task[None], list[fairlock.AsyncLock]]]:
    """Start a task that waits for "key", adds its lock to the list, and never leaves its block."""
    client = fairlock.AsyncClient(address)
    locks: list[fairlock.AsyncLock] = []

    async def hold() -> None:
        async with client.lock("key", raise_on_lost=False) as lock:
            locks.append(lock)
            await asyncio.Event().wait()

    coroutine = hold()
    task = loop.create_task(coroutine)
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    while not loop.run_until_complete(client.inspect("key")).waiters:
        pass

    try:
        yield task, locks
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
    with queued_task(address, loop) as (task, locks):
        if state == "cancelled":
            task.cancel()
        if state == "lost":
            blocker.release()
            while not locks:
                loop.run_until_complete(asyncio.sleep(0.002))
            assert client.force_release("key")
            with pytest.raises(fairlock.LockLost):
                loop.run_until_complete(locks[0].renew())

        # A loop that has only stopped can still resume its task.
        with pytest.raises(fairlock.WouldDeadlock):
            enter_blocking_scope(client)

        loop.close()
        gc.collect()
        blocker.release()
        enter_blocking_scope(client)


@pytest.mark.parametrize("kept_by", ["future", "dispatcher"])
def test_grant_that_closed_loop_keeps_is_a_deadlock(
    address: str, client: fairlock.Client, kept_by: str
) -> None:
    """The dead task holds the key and can never release it."""
    loop = asyncio.new_event_loop()
    blocker = client.acquire("key")
    with queued_task(address, loop) as (task, _):
        blocker.release()

        # The grant reaches the task's future or stays in the dispatcher, but the task never runs.
        dispatcher = get_dispatcher(loop) if kept_by == "dispatcher" else None
        while not dispatcher and not task._fut_waiter.done():  # type: ignore[attr-defined]
            loop.stop()
            loop.run_forever()  # Runs one iteration.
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
        # After a missed wake-up, each call would hang, or wait a second or more for a ping.
        for _ in range(20):
            async with client.lock("key"):
                pass

    client = run_loop(make())
    for _ in range(2):
        run_loop(asyncio.wait_for(use(), TIMEOUT))
    run_loop(client.close())


def test_keep_alive_after_first_loop_stops(address: str) -> None:
    first = asyncio.new_event_loop()

    async def connect() -> fairlock.AsyncClient:
        client = fairlock.AsyncClient(address)
        await client.connect()
        for _ in range(20):
            async with client.lock("other"):
                pass
        return client

    async def main(client: fairlock.AsyncClient) -> None:
        async with client, client.lock("key", lease=3, keep_alive=True) as lock:
            deadline = time.monotonic() + 4.5  # Longer than the lease.
            attempts = []
            while time.monotonic() < deadline:
                attempts.append(asyncio.create_task(client.try_acquire("key")))
                await asyncio.sleep(0.01)

            completed = sum(task.done() for task in attempts)
            assert lock.held
            # The most recent calls may still be in flight.
            assert completed > len(attempts) / 2
            async with timeout():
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

    def reenter(result: "asyncio.Future[bool]") -> None:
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
        monkeypatch.undo()
        dispatcher.read_wakeup()
        raise TimeoutError("raised by a signal handler")

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        monkeypatch.setattr(_LoopDispatcher, "read_wakeup", read_and_raise)
        client = fairlock.AsyncClient(address)
        assert not await asyncio.wait_for(client.locked("key"), TIMEOUT)
        await client.close()

    asyncio.run(main())


def test_corked_release_is_sent_while_loop_blocks(
    run_loop: Any, address: str, client: fairlock.Client
) -> None:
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
            # This blocks the loop. After 5 s, a ping would flush the release anyway.
            assert acquired.wait(3)
            thread.join()

            release.close()
            _native.uncork()

    run_loop(main())


def test_keep_alive_while_loop_blocks(address: str, client: fairlock.Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            async with async_client.lock("key", lease=3, keep_alive=True) as lock:
                time.sleep(4.5)  # Longer than the lease.
                assert lock.held
                assert client.inspect("key").token == lock.token

    asyncio.run(main())
