"""Scopes as decorators."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

import fairlock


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

    # A wrapper of a generator function is rejected only if its result is still lazy.
    wrap = functools.wraps(generator)
    for lazy in (contextlib.contextmanager(generator), wrap(lambda: generator())):
        with pytest.raises(TypeError, match="generator"):
            client.lock("key")(lazy)()
    assert client.lock("key")(wrap(lambda: list(generator())))() == [None]

    with pytest.raises(TypeError, match="coroutine"):
        client.lock("key")(lambda: asyncio.sleep(0))().close()

    with pytest.raises(TypeError, match="decorator"), client.lock(lambda: "key"):
        pass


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
