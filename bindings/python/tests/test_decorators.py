"""Scopes as decorators."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

import fairlock


def generator() -> Iterator[None]:
    yield


async def async_generator() -> AsyncIterator[None]:
    yield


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

    async def ship_concurrently() -> None:
        # The first two calls compete for one key.
        assert all(await asyncio.gather(ship(1), ship(order=1), ship(2)))

    # Either client can decorate both regular and `async` functions.
    decorated_holds = scope(holds)
    assert decorated_holds(order=1)
    asyncio.run(ship_concurrently())

    assert ship.__name__ == "ship"
    assert other.locks().locks == []


def test_misuse_of_a_decorator_raises_type_error(client: fairlock.Client) -> None:
    scope = client.lock("key")
    with pytest.raises(TypeError, match="generator"):
        scope(generator)

    # A wrapper of a generator function is rejected only if its result is still lazy.
    @functools.wraps(generator)
    def forwarding() -> Any:
        return generator()

    @functools.wraps(generator)
    def consuming() -> Any:
        return list(generator())

    lazy_wrappers: list[Callable[[], Any]] = [contextlib.contextmanager(generator), forwarding]
    for wrapper in lazy_wrappers:
        decorated = scope(wrapper)
        with pytest.raises(TypeError, match="generator"):
            decorated()

    decorated = scope(consuming)
    assert decorated() == [None]

    # A regular function must not return a coroutine.
    @scope
    def returns_coroutine() -> Any:
        return asyncio.sleep(0)

    with pytest.raises(TypeError, match="returned <coroutine"):
        returns_coroutine()

    # A `with` statement has no arguments from which to compute a key.
    with pytest.raises(TypeError, match="decorator"), client.lock(lambda: "key"):
        pass


def test_decorator_rejects_deferred_result(client: fairlock.Client) -> None:
    """A generator or coroutine would run after the decorator has released the lock."""

    @client.lock("key")
    def identity(result: Any) -> Any:
        return result

    @client.lock("key")
    async def async_identity(result: Any) -> Any:
        return result

    async def main() -> None:
        # A regular function may not return a task either. The decorator cancels it.
        task = asyncio.create_task(asyncio.sleep(0))
        for result in (generator(), async_generator(), task):
            with pytest.raises(TypeError, match="without the lock"):
                identity(result)
        await asyncio.wait([task])
        assert task.cancelled()

        for deferred in (generator(), async_generator(), asyncio.sleep(0)):
            with pytest.raises(TypeError, match="without the lock"):
                await async_identity(deferred)

        with pytest.raises(TypeError, match="without the lock"):
            identity([asyncio.sleep(0), asyncio.sleep(0)])
        with pytest.raises(TypeError, match="without the lock"):
            await async_identity([asyncio.sleep(0), asyncio.sleep(0)])

        # Other lists are ordinary results.
        awaited = asyncio.sleep(0)
        await awaited
        for ordinary in ([], [1], [task], [awaited]):
            assert await async_identity(ordinary) is ordinary

        # An `async` function may return a task, and any function may return a plain iterator.
        assert await async_identity(task) is task
        assert list(identity(iter([1]))) == [1]
        assert not client.locked("key")

    asyncio.run(main())
