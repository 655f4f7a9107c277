"""Scopes: renewal, loss at exit, nesting, sharing and decorators."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import inspect
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

import fairlock
from conftest import DEFAULT_LEASE, SHORT_LEASE, TIMEOUT, until


def both(test: Callable[[Any, fairlock.Client], Coroutine[Any, Any, None]]) -> Any:
    """Run `test(scope, other)` with each client. `scope` is an async version of `client.lock`."""

    @pytest.mark.parametrize("api", ["blocking", "asyncio"])
    def run_test(api: str, address: str, client: fairlock.Client, other: fairlock.Client) -> None:
        @contextlib.asynccontextmanager
        async def blocking(key: str, **options: Any) -> AsyncIterator[fairlock.Lock]:
            with client.lock(key, **options) as lock:
                yield lock

        async def main() -> None:
            async with fairlock.AsyncClient(address) as async_client:
                await test(blocking if api == "blocking" else async_client.lock, other)

        asyncio.run(main())

    return run_test


async def resolve(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@pytest.mark.slow
def test_lock_renews_itself_only_without_an_explicit_lease(client: fairlock.Client) -> None:
    with (
        client.lock("explicit", lease=DEFAULT_LEASE) as explicit,
        client.lock("disabled", keep_alive=False) as disabled,
        client.acquire("acquired") as acquired,
        client.lock("default") as default,
    ):
        with pytest.warns(RuntimeWarning, match="is not being renewed"):
            client.acquire("forgotten")
        with pytest.warns(RuntimeWarning, match="is still being renewed"):
            client.acquire("kept", keep_alive=True)

        # A lock is renewed after a third of its lease. The margins allow for a busy machine.
        renewed = DEFAULT_LEASE - 5
        not_renewed = DEFAULT_LEASE * 2 / 3 + 1
        until(lambda: (client.inspect("kept").remaining or 0) > explicit.remaining + 5)

        assert min(default.remaining, acquired.remaining) > renewed
        assert max(explicit.remaining, disabled.remaining) < not_renewed
        assert 0 < (client.inspect("forgotten").remaining or 0) < not_renewed


def test_close_ends_a_leaders_loop(client: fairlock.Client, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost, match="closed"):
        with client.election("key").campaign("value") as leadership:
            client.close()
            assert leadership.wait_lost() == "closed"
            assert other.locked("key")

    other.acquire("key", wait=TIMEOUT).release()


def test_misuse_gets_a_hint(client: Any) -> None:
    async def main() -> None:
        async with client.lock("key"):
            pass

    with pytest.raises(TypeError, match="AsyncClient"):
        asyncio.run(main())
    with pytest.raises(TypeError, match=r"use acquire\(\)"):
        client.try_acquire("key", wait=5)


@both
async def test_max_hold_needs_renewal(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", max_hold=60):
        pass
    with pytest.raises(ValueError, match="max_hold"):
        async with scope("key", max_hold=60, keep_alive=False):
            pass


@both
async def test_exit_raises_after_expiry(scope: Any, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost) as error:
        async with scope("key", lease=SHORT_LEASE) as lock:
            await resolve(lock.wait_lost())
            with pytest.raises(fairlock.LockLost):
                lock.check()
    assert (error.value.key, error.value.reason) == ("key", "expired")


@both
async def test_exit_raises_after_forced_release(scope: Any, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost) as error:
        async with scope("key"):
            assert other.force_release("key")
    assert error.value.reason == "taken"


@both
async def test_exit_reports_loss_of_unnamed_lock(scope: Any, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost, match="expired"):
        async with scope("key", lease=SHORT_LEASE):
            while fairlock.current_lock().held:
                await asyncio.sleep(0.005)


@both
async def test_exit_can_ignore_loss(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", raise_on_lost=False):
        assert other.force_release("key")

    # Another exception takes precedence.
    with pytest.raises(ArithmeticError):
        async with scope("key"):
            assert other.force_release("key")
            raise ArithmeticError

    # An explicit release reports the loss, so the exit does not report it again.
    async with scope("key") as lock:
        assert other.force_release("key")
        assert await resolve(lock.release()) is False

    async with scope("key", lease=SHORT_LEASE) as lock:
        await resolve(lock.wait_lost())
        assert await resolve(lock.release()) is False


@both
async def test_exit_after_detach(scope: Any, other: fairlock.Client) -> None:
    async with scope("key") as lock:
        token = lock.detach()
    assert other.inspect("key").token == token


@both
async def test_non_blocking(scope: Any, other: fairlock.Client) -> None:
    with other.lock("key", blocking=False), pytest.raises(fairlock.WaitTimeout) as error:
        async with scope("key", blocking=False):
            pass
    assert error.value.key == "key"


@both
async def test_min_hold_outlasts_the_block(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", min_hold=600):
        pass
    assert other.locked("key")

    assert other.force_release("key")
    assert not other.locked("key")


@both
async def test_nesting_raises(scope: Any, other: fairlock.Client) -> None:
    async with scope("key") as outer, scope("another"):
        with pytest.raises(fairlock.WouldDeadlock) as error:
            async with scope(b"key"):
                pass
        assert error.value.key == "key"
        assert outer.held

        await resolve(outer.release())
        async with scope("key") as inner:
            assert inner.token > outer.token


@both
async def test_reentrant_block_shares_the_outer_lock(scope: Any, other: fairlock.Client) -> None:
    async with scope("key") as outer:
        async with scope("key", reentrant=True) as inner:
            assert inner is outer
        assert other.inspect("key").token == outer.token
    assert not other.locked("key")


@both
async def test_reentrant_block_reports_a_loss_at_exit_and_entry(
    scope: Any, other: fairlock.Client
) -> None:
    async with scope("key", raise_on_lost=False) as lock:
        with pytest.raises(fairlock.LockLost):
            async with scope("key", reentrant=True):
                other.force_release("key")
                with contextlib.suppress(fairlock.LockLost):
                    await resolve(lock.renew())

        with pytest.raises(fairlock.LockLost):
            async with scope("key", reentrant=True):
                pytest.fail("reentered a lost lock")


def test_child_task_or_thread_does_not_reenter(client: fairlock.Client) -> None:
    scope = client.lock("key", reentrant=True, blocking=False)

    @scope
    async def child() -> None: ...

    @scope
    async def parent() -> None:
        await child()
        with pytest.raises(fairlock.WaitTimeout):
            await asyncio.create_task(child())
        with pytest.raises(fairlock.WaitTimeout):
            await asyncio.to_thread(scope.__enter__)
        with pytest.raises(fairlock.WouldDeadlock), scope:
            pass

    asyncio.run(parent())


@both
async def test_task_does_not_reenter_at_a_finished_tasks_address(
    scope: Any, other: fairlock.Client
) -> None:
    """CPython reuses addresses, so `id()` cannot identify the task that owns a block."""

    async def begin_block(key: str) -> tuple[int, contextvars.Context]:
        await stack.enter_async_context(scope(key))
        return id(asyncio.current_task()), contextvars.copy_context()

    async def enter_if_at(address: int, key: str) -> bool:
        if id(asyncio.current_task()) != address:
            return False
        # A blocking scope cannot wait for another task.
        with pytest.raises((fairlock.WaitTimeout, fairlock.WouldDeadlock)):
            async with scope(key, reentrant=True, blocking=False):
                pytest.fail("entered the block of another task")
        return True

    async with contextlib.AsyncExitStack() as stack:
        for attempt in range(100):
            key = f"key:{attempt}"
            address, context = await asyncio.create_task(begin_block(key))
            await asyncio.sleep(0)  # The loop refers to the task until this step ends.

            tasks = [context.run(asyncio.create_task, enter_if_at(address, key)) for _ in range(50)]
            if any(await asyncio.gather(*tasks)):
                return
    pytest.fail("no task reused the address")


def test_open_block_does_not_keep_its_task_alive(client: fairlock.Client) -> None:
    async def hold(entered: asyncio.Event) -> None:
        with client.lock("key"):
            entered.set()
            await asyncio.Event().wait()

    async def main() -> None:
        entered = asyncio.Event()
        task = weakref.ref(asyncio.create_task(hold(entered)))
        await entered.wait()
        gc.collect()
        assert task() is None
        assert not client.locked("key")

    asyncio.run(main())


@pytest.mark.parametrize("loser_exits_first", [True, False])
def test_shared_scope_exits_own_lock(client: fairlock.Client, loser_exits_first: bool) -> None:
    """Two threads share a scope, and the first loses its lock to the second."""
    scope = client.lock("key")
    with ThreadPoolExecutor(1) as thread:
        with pytest.raises(fairlock.LockLost), scope:
            client.force_release("key")
            second = thread.submit(scope.__enter__).result()
            if not loser_exits_first:
                assert thread.submit(scope.__exit__, None, None, None).exception() is None

        # The loser's exit never releases the second lock, so only that lock's own exit frees it.
        assert second.held == client.locked("key") == loser_exits_first


def test_scope_moves_between_threads(client: fairlock.Client) -> None:
    """Web frameworks run each half of a generator on any pool thread, in a copy of the context."""
    scope = client.lock("key")
    with ThreadPoolExecutor(1) as thread:
        contextvars.copy_context().run(scope.__enter__)
        with pytest.raises(fairlock.WaitTimeout):
            client.lock("key", blocking=False, reentrant=True).__enter__()
        thread.submit(scope.__exit__, None, None, None).result()
    assert not client.locked("key")


@pytest.mark.parametrize("client_type", [fairlock.Client, fairlock.AsyncClient])
def test_decorator_locks_a_key_computed_from_the_arguments(
    client_type: type[fairlock.Client], address: str, other: fairlock.Client
) -> None:
    scope = client_type(address).lock(lambda order: f"order:{order}")

    def holds(order: int) -> bool:
        return other.inspect(f"order:{order}").token == fairlock.current_lock().token

    @scope
    async def ship(order: int) -> bool:
        await asyncio.sleep(0)
        return holds(order)

    async def main() -> None:
        assert all(await asyncio.gather(ship(1), ship(order=1), ship(2)))

    assert scope(holds)(order=1)
    asyncio.run(main())
    assert ship.__name__ == "ship"
    assert other.locks().locks == []


def test_decorator_misuse(client: fairlock.Client) -> None:
    def generator() -> Iterator[None]:
        yield

    with pytest.raises(TypeError, match="generator"):
        client.lock("key")(generator)

    wrap = functools.wraps(generator)
    for lazy in (contextlib.contextmanager(generator), wrap(lambda: generator())):
        with pytest.raises(TypeError, match="generator"):
            client.lock("key")(lazy)()
    assert client.lock("key")(wrap(lambda: list(generator())))() == [None]

    with pytest.raises(TypeError, match="coroutine"):
        client.lock("key")(lambda: asyncio.sleep(0))().close()

    with pytest.raises(TypeError, match="decorator"), client.lock(lambda: "key"):
        pass


@both
async def test_current_lock(scope: Any, other: fairlock.Client) -> None:
    async with scope("outer") as outer:
        async with scope("inner") as inner:
            assert fairlock.current_lock() is inner
        assert fairlock.current_lock() is outer
    with pytest.raises(RuntimeError, match="outside"):
        fairlock.current_lock()


@pytest.mark.parametrize("end", ["release", "detach", "lose"])
def test_entry_needs_held_lock(client: fairlock.Client, address: str, end: str) -> None:
    async def end_lock(lock: Any) -> None:
        await resolve(lock.wait_lost() if end == "lose" else getattr(lock, end)())

    async def main() -> None:
        error = fairlock.LockLost if end == "lose" else ValueError
        lease = SHORT_LEASE if end == "lose" else DEFAULT_LEASE

        lock = client.acquire("blocking", lease=lease)
        await end_lock(lock)
        with pytest.raises(error), lock:
            pytest.fail("ran without the lock")

        async with fairlock.AsyncClient(address) as async_client:
            async_lock = await async_client.acquire("asyncio", lease=lease)
            await end_lock(async_lock)
            with pytest.raises(error):
                async with async_lock:
                    pytest.fail("ran without the lock")

    asyncio.run(main())


@both
async def test_interrupted_entry_ends_min_hold(scope: Any, other: fairlock.Client) -> None:
    """The interrupt arrives after the grant, while the scope registers `on_lost`."""
    with mock.patch("fairlock._base.BaseLock._listen", side_effect=KeyboardInterrupt):
        with pytest.raises(KeyboardInterrupt):
            async with scope("key", min_hold=600, on_lost=print):
                pytest.fail("ran after the interrupt")
    other.acquire("key", wait=TIMEOUT).release()


def test_entry_fails_if_grant_was_lost(address: str, other: fairlock.Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:

            async def work() -> None:
                async with client.lock("key", lease=SHORT_LEASE, raise_on_lost=False):
                    pytest.fail("ran without the lock")

            with other.lock("key"):
                task = asyncio.create_task(work())
                while not (await client.inspect("key")).waiters:
                    pass

            other.acquire("key").release()  # Blocks the loop until the task's lease has expired.
            with pytest.raises(fairlock.LockLost):
                await task

    asyncio.run(main())


def test_blocking_entry_fails_if_grant_was_lost(
    client: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def delayed(call: Any) -> Any:
        lock = call.block(None)
        until(lambda: not lock.held)
        return lock

    monkeypatch.setattr("fairlock._lock.run", delayed)
    with (
        pytest.raises(fairlock.LockLost),
        client.lock("key", lease=SHORT_LEASE, raise_on_lost=False),
    ):
        pytest.fail("ran without the lock")
    monkeypatch.undo()


@pytest.mark.parametrize("holder", ["blocking", "asyncio"])
def test_blocking_scope_cannot_wait_for_task(client: fairlock.Client, holder: str) -> None:
    scope = client.lock("key", reentrant=True)

    async def main() -> None:
        entered = asyncio.Event()
        done = asyncio.Event()

        async def work() -> None:
            entered.set()
            await done.wait()

        async def hold() -> None:
            with scope:
                await work()

        task = asyncio.create_task(hold() if holder == "blocking" else scope(work)())
        await entered.wait()

        with pytest.raises(fairlock.WouldDeadlock, match="event loop"), scope:
            pass

        done.set()
        await task

        with scope as outer, scope as inner:
            assert inner is outer

    asyncio.run(main())


def test_ambiguous_exit_raises(client: fairlock.Client) -> None:
    """In a new context, an exit cannot tell which of two open blocks it belongs to."""
    scope = client.semaphore("key", 2)
    with scope as own:
        moved = contextvars.Context().run(scope.__enter__)
        with pytest.raises(RuntimeError, match="2 open blocks"):
            contextvars.Context().run(scope.__exit__, None, None, None)
        assert own.held
        assert moved.held

    assert moved.held
    assert not own.held
    scope.__exit__(None, None, None)
    assert not client.locked("key")


def test_exit_spares_inherited_block(address: str) -> None:
    """The finalizing task inherits the context of an open block, but must not end that block."""

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            scope = client.semaphore("key", 2)

            async def generator() -> AsyncGenerator[fairlock.AsyncLock, None]:
                async with scope as lock:
                    yield lock

            abandoned = generator()
            await asyncio.ensure_future(anext(abandoned))

            async with scope as own:
                # This is how asyncio finalizes a generator, in whichever task collects it.
                with pytest.raises(RuntimeError, match="2 open blocks"):
                    await asyncio.ensure_future(abandoned.aclose())
                assert own.held
            await scope.__aexit__(None, None, None)

    asyncio.run(main())


def test_decorator_rejects_deferred_result(client: fairlock.Client) -> None:
    """A generator or coroutine would run after the decorator has released the lock."""

    def generator() -> Iterator[None]:
        yield

    async def async_generator() -> AsyncIterator[None]:
        yield

    async def main() -> None:
        task = asyncio.create_task(asyncio.sleep(0))
        decorated: Callable[[Any], Any] = client.lock("key")(lambda result: result)
        for result in (generator(), async_generator(), task):
            with pytest.raises(TypeError, match="without the lock"):
                decorated(result)

        @client.lock("key")
        async def identity(result: Any) -> Any:
            return result

        for deferred in (generator(), async_generator(), asyncio.sleep(0)):
            with pytest.raises(TypeError, match="without the lock"):
                await identity(deferred)

        # A coroutine may return a task. The blocking decorator cancelled this one above.
        assert await identity(task) is task
        await asyncio.wait([task])
        assert task.cancelled()
        assert not client.locked("key")

        # A plain iterator is allowed.
        assert list(decorated(iter([1]))) == [1]

    asyncio.run(main())


def test_nested_semaphore_hint(client: fairlock.Client) -> None:
    scope = client.semaphore("key", 2)
    with scope, pytest.raises(fairlock.WouldDeadlock, match="weight="), scope:
        pass


def test_nested_campaign_does_not_advise_reentry(client: fairlock.Client) -> None:
    scope = client.election("key").campaign("me")
    with scope, pytest.raises(fairlock.WouldDeadlock, match="a campaign cannot"), scope:
        pass


@pytest.mark.parametrize("state", ["held", "queued"])
@pytest.mark.parametrize("mode", [{}, {"limit": 1}], ids=["exclusive", "permit"])
def test_second_client_does_not_freeze_a_task(
    address: str, client: fairlock.Client, state: str, mode: Any
) -> None:
    """A blocking call must not wait for a task of the event loop that it would block."""

    async def main() -> None:
        entered = asyncio.Event()
        done = asyncio.Event()

        async def hold() -> None:
            async with tasks.lock("key", **mode):
                entered.set()
                await done.wait()

        async with fairlock.AsyncClient(address) as tasks:
            blocker = await tasks.acquire("key", **mode)
            task = asyncio.create_task(hold())
            while not (await tasks.inspect("key")).waiters:
                pass

            if state == "held":
                await blocker.release()
                await entered.wait()

            with pytest.raises(fairlock.WouldDeadlock, match="loop"), client.lock("key", **mode):
                pass

            # A call that cannot wait is allowed, and so is the same key in another namespace.
            with pytest.raises(fairlock.WaitTimeout), client.lock("key", blocking=False, **mode):
                pass
            with fairlock.Client(address, namespace="other:") as other, other.lock("key"):
                pass

            await blocker.release()
            done.set()
            await task
            with client.lock("key"):
                pass

    asyncio.run(main())


@pytest.mark.parametrize("mode", [{"shared": True}, {"limit": 2}], ids=["shared", "permit"])
def test_second_client_can_hold_beside_a_task(
    address: str, client: fairlock.Client, mode: Any
) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as tasks, tasks.lock("key", **mode):
            with client.lock("key", **mode):
                assert client.holders("key").count == 2

    asyncio.run(main())
