"""The API of the asyncio client. Cancellation, loss and event loops have their own files."""

import asyncio
import inspect
from typing import Any

import pytest

import fairlock
from async_helpers import eventually, has_state
from conftest import DEFAULT_LEASE, TIMEOUT, run


def test_lock_reports_its_state_from_acquire_to_release(run_loop: Any, address: str) -> None:
    long_lease = 600
    max_elapsed = 100  # More time than the test takes, even on a busy machine.

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            await client.connect()

            # Within a scope, the lock and the server agree that the key is held.
            async with client.lock("order:42", lease=long_lease, wait=TIMEOUT) as lock:
                assert isinstance(lock, fairlock.AsyncLock)
                assert (lock.key, lock.lease, lock.held) == ("order:42", long_lease, True)
                assert long_lease - max_elapsed < lock.remaining <= long_lease
                assert repr(lock) == f"<fairlock.AsyncLock 'order:42' token {lock.token} held>"

                state = await client.inspect("order:42")
                assert state.held
                assert state.token == lock.token
                assert await client.try_acquire("order:42") is None

            assert not lock.held
            assert not (await client.inspect("order:42")).held

            # A longer renewal does not change `lease`.
            async with await client.acquire("order:42") as lock:
                await lock.renew(2 * DEFAULT_LEASE)
                assert lock.lease == DEFAULT_LEASE
                assert lock.remaining > DEFAULT_LEASE

            # A second release repeats the result of the one that ended the block.
            assert await lock.release() is True

            # After a release by token, the lock's own release reports that it was not held.
            tried = await client.try_acquire("order:42")
            assert tried is not None
            assert await client.renew("order:42", tried.token, long_lease) is True
            assert await client.release("order:42", tried.token) is True
            assert await tried.release() is False

    run_loop(main())


def test_queries_report_holder_and_waiter(address: str) -> None:
    key = b"\xff"  # Not valid UTF-8, so it must be passed on as bytes.

    async def main() -> None:
        async with fairlock.AsyncClient(address, name="me") as client:
            lock = await client.acquire(key)
            waiting = asyncio.create_task(client.acquire(key))
            await eventually(lambda: has_state(client, key, waiters=1))

            waiters = await client.waiters(key, limit=5)
            assert (waiters.count, waiters.first[0].name) == (1, "me")

            page = await client.locks(key)
            assert [(held.key_bytes, held.token) for held in page.locks] == [(key, lock.token)]
            assert (await client.status()).waiting == 1

            waiting.cancel()

    asyncio.run(main())


def test_scope_releases_on_exception_and_is_reusable(run_loop: Any, address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            with pytest.raises(ZeroDivisionError):
                async with client.lock("key"):
                    raise ZeroDivisionError
            assert await has_state(client, "key", held=False)

            # A scope can be entered again after its exit, but not before.
            scope = client.lock("key")
            for _ in range(2):
                async with scope:
                    with pytest.raises(fairlock.WouldDeadlock):
                        await scope.__aenter__()

            # The rejected entries have left no block to exit.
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
        with pytest.raises(RuntimeError, match=r"only asyncio.* use Client in a worker thread"):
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
            # The result is not assigned, so the lock is garbage collected at once.
            with pytest.warns(RuntimeWarning, match="discarded"):
                await client.try_acquire("key")

            with pytest.raises(fairlock.WaitTimeout):
                await client.acquire("key", wait=0.1)
            assert await client.force_release("key")

    asyncio.run(main())


def test_unawaited_call_sends_nothing(address: str, client: fairlock.Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            await async_client.connect()
            unawaited = async_client.acquire("key")

            # If that call had sent its request, it would have taken the key before this one.
            lock = await async_client.try_acquire("key")
            unawaited.close()
            assert lock is not None
            await lock.release()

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
