"""Nested scopes: which blocks may reenter a lock, and which would deadlock."""

import asyncio
import contextlib
import contextvars
import random
import sys
from typing import Any

import pytest

import fairlock
from async_helpers import both, resolve
from conftest import run


@both
async def test_nesting_raises(scope: Any, other: fairlock.Client) -> None:
    async with scope("key") as outer, scope("another"):
        with pytest.raises(fairlock.WouldDeadlock) as error:
            async with scope(b"key"):
                pass
        assert error.value.key == "key"
        assert outer.held

        # After an early release, the key can be acquired again inside the outer block.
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
                # The failed renewal ensures that the client knows of the loss before the exit.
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
        # A call in the same task reenters.
        await child()

        # A new task or thread inherits the context, but competes for the key.
        with pytest.raises(fairlock.WaitTimeout):
            await asyncio.create_task(child())
        with pytest.raises(fairlock.WaitTimeout):
            await asyncio.to_thread(scope.__enter__)

        # A blocking scope cannot share the lock of an asyncio scope.
        with pytest.raises(fairlock.WouldDeadlock), scope:
            pass

    asyncio.run(parent())


@both
async def test_task_does_not_reenter_at_a_finished_tasks_address(
    scope: Any, other: fairlock.Client
) -> None:
    """CPython reuses addresses, so `id()` cannot identify the task that owns a block."""
    # The allocator decides when an address is reused, so both numbers are merely generous.
    max_attempts = 100
    tasks_per_attempt = 50

    async def begin_block(stack: contextlib.AsyncExitStack, key: str) -> contextvars.Context:
        """Leave a block open on `stack`, and return the context that it encloses."""
        await stack.enter_async_context(scope(key))
        return contextvars.copy_context()

    async def check_cannot_reenter(owner_id: int, key: str) -> None:
        if id(asyncio.current_task()) != owner_id:
            return
        # An asyncio scope finds the key busy. A blocking scope cannot wait for another task.
        with pytest.raises((fairlock.WaitTimeout, fairlock.WouldDeadlock)):
            async with scope(key, reentrant=True, blocking=False):
                pytest.fail("entered the block of another task")

    async with contextlib.AsyncExitStack() as stack:
        for attempt in range(max_attempts):
            # A task begins a block, finishes, and is freed.
            key = f"key:{attempt}"
            owner = asyncio.create_task(begin_block(stack, key))
            owner_id = id(owner)
            context = await owner
            del owner
            await asyncio.sleep(0)  # The loop refers to the task until this step ends.

            # New tasks inherit its context. The test is complete once one also has its address.
            tasks = [
                context.run(asyncio.create_task, check_cannot_reenter(owner_id, key))
                for _ in range(tasks_per_attempt)
            ]
            await asyncio.gather(*tasks)
            if any(id(task) == owner_id for task in tasks):
                return
    pytest.fail("no task reused the address")


@both
async def test_current_lock(scope: Any, other: fairlock.Client) -> None:
    async with scope("outer") as outer:
        async with scope("inner") as inner:
            assert fairlock.current_lock() is inner
        assert fairlock.current_lock() is outer
    with pytest.raises(RuntimeError, match="outside"):
        fairlock.current_lock()


@both
async def test_scope_does_not_visit_the_blocks_of_other_keys(
    scope: Any, other: fairlock.Client
) -> None:
    depth = 200

    async def count_calls(key: str) -> int:
        """Return how many functions of the scope's module one block calls."""
        calls = 0

        def profile(frame: Any, event: str, _argument: object) -> None:
            nonlocal calls
            if event == "call" and frame.f_globals.get("__name__") == "fairlock._scope":
                calls += 1

        sys.setprofile(profile)
        try:
            async with scope(key, reentrant=True) as lock:
                assert fairlock.current_lock() is lock
        finally:
            sys.setprofile(None)
        return calls

    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(scope("outermost"))
        acquiring = await count_calls("free")
        reentering = await count_calls("outermost")

        for number in range(depth):
            await stack.enter_async_context(scope(f"key:{number}"))
        assert await count_calls("free") == acquiring
        assert await count_calls("outermost") == reentering
        assert await count_calls(f"key:{depth // 2}") == reentering


def test_contexts_see_only_their_own_and_inherited_blocks(client: fairlock.Client) -> None:
    """Contexts are copied and begin blocks at random, and the blocks end in any order."""
    steps = 400
    rng = random.Random(0)
    open_scopes: dict[str, Any] = {}
    # Each context with the keys of the blocks that it has begun or inherited, outermost first.
    contexts: list[tuple[contextvars.Context, list[str]]] = [(contextvars.Context(), [])]

    def check(keys: list[str]) -> None:
        enclosing = [key for key in keys if key in open_scopes]
        if enclosing:
            assert fairlock.current_lock().key == enclosing[-1]
        else:
            pytest.raises(RuntimeError, fairlock.current_lock)

        # Only an enclosing block is a deadlock. Any other merely makes the key busy.
        for key in open_scopes:
            expected = fairlock.WouldDeadlock if key in enclosing else fairlock.WaitTimeout
            with pytest.raises(expected), client.lock(key, blocking=False):
                pass

    max_open = 8
    for step in range(steps):
        context, keys = rng.choice(contexts[-4:])  # Recent ones, so that blocks nest.
        action = rng.choice(["copy", "begin", "begin", "end"])
        if action == "copy":
            contexts.append((context.copy(), keys.copy()))
        elif action == "begin" and len(open_scopes) < max_open:
            key = f"key:{step}"
            open_scopes[key] = client.lock(key)
            context.run(open_scopes[key].__enter__)
            keys.append(key)
        elif open_scopes:
            key = rng.choice(list(open_scopes))
            open_scopes.pop(key).__exit__(None, None, None)

        context, keys = rng.choice(contexts[-4:])
        context.run(check, keys)

    for scope in open_scopes.values():
        scope.__exit__(None, None, None)


@pytest.mark.parametrize("inherits", ["0", "1"])
def test_pool_job_sees_only_a_lock_that_was_passed_to_it(
    address: str, monkeypatch: pytest.MonkeyPatch, inherits: str
) -> None:
    # 1 is the default of free-threaded Python.
    monkeypatch.setenv("PYTHON_THREAD_INHERIT_CONTEXT", inherits)
    source = """
        import asyncio, contextvars, sys, threading, fairlock
        from concurrent.futures import ThreadPoolExecutor
        from multiprocessing.pool import ThreadPool

        def key():
            try:
                return fairlock.current_lock().key
            except RuntimeError:
                return None

        def key_in_thread(**options):
            keys = []
            thread = threading.Thread(target=lambda: keys.append(key()), **options)
            thread.start()
            thread.join()
            return keys[0]

        # The workers start inside the block.
        client = fairlock.Client()
        with client.lock("request"), ThreadPoolExecutor(1) as executor, ThreadPool(1) as pool:
            assert executor.submit(key).result() is None
            assert pool.apply(key) is None

            # A job sees its own block, but only until that ends.
            assert executor.submit(client.lock("job")(key)).result() == "job"
            assert executor.submit(key).result() is None

            assert executor.submit(contextvars.copy_context().run, key).result() == "request"
            assert asyncio.run(asyncio.to_thread(key)) == "request"
            assert key_in_thread(context=contextvars.copy_context()) == "request"
            assert key_in_thread() == ("request" if sys.flags.thread_inherit_context else None)
    """
    result = run(source, address)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("holder", ["blocking", "asyncio"])
def test_blocking_scope_cannot_wait_for_task(client: fairlock.Client, holder: str) -> None:
    scope = client.lock("key", reentrant=True)

    async def main() -> None:
        entered = asyncio.Event()
        done = asyncio.Event()

        async def work() -> None:
            entered.set()
            await done.wait()

        async def hold_in_blocking_scope() -> None:
            with scope:
                await work()

        @scope
        async def hold_in_asyncio_scope() -> None:
            await work()

        hold = hold_in_blocking_scope if holder == "blocking" else hold_in_asyncio_scope
        task = asyncio.create_task(hold())
        await entered.wait()

        with pytest.raises(fairlock.WouldDeadlock, match="event loop"), scope:
            pass

        done.set()
        await task

        # Once the task has ended, the scope can be entered, and reentered, inside the loop.
        with scope as outer, scope as inner:
            assert inner is outer

    asyncio.run(main())


def test_nested_semaphore_advises_a_weight(client: fairlock.Client) -> None:
    """Tasks that each hold one permit and wait for a second can deadlock. A weight takes both."""
    scope = client.semaphore("key", limit=2)
    with scope:
        with pytest.raises(fairlock.WouldDeadlock, match="weight="), scope:
            pass


def test_nested_campaign_does_not_advise_reentry(client: fairlock.Client) -> None:
    scope = client.election("key").campaign("me")
    with scope:
        with pytest.raises(fairlock.WouldDeadlock, match="a campaign cannot") as error, scope:
            pass

    assert "reentrant" not in str(error.value)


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
            async with async_client.lock("key", **mode):
                entered.set()
                await done.wait()

        async with fairlock.AsyncClient(address) as async_client:
            # Queue the task behind a plain lock, which no scope knows about.
            blocker = await async_client.acquire("key", **mode)
            task = asyncio.create_task(hold())
            while not (await async_client.inspect("key")).waiters:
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

            # Once the task has ended, the blocking call is allowed. The release is idempotent.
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
        async with fairlock.AsyncClient(address) as async_client, async_client.lock("key", **mode):
            with client.lock("key", **mode):
                assert client.holders("key").count == 2

    asyncio.run(main())
