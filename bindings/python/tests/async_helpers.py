"""Helpers for the tests that run coroutines."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

import fairlock
from conftest import POLL_INTERVAL, TIMEOUT


async def eventually(condition: Callable[[], Coroutine[Any, Any, object]]) -> None:
    """Poll until `condition` is true."""
    async with asyncio.timeout(TIMEOUT):
        while not await condition():
            await asyncio.sleep(POLL_INTERVAL)


async def has_state(client: fairlock.AsyncClient, key: str | bytes, **expected: object) -> bool:
    """Return whether the attributes of `client.inspect(key)` have the `expected` values."""
    state = await client.inspect(key)
    return all(getattr(state, name) == value for name, value in expected.items())


def both(test: Callable[[Any, fairlock.Client], Coroutine[Any, Any, None]]) -> Any:
    """Make a test that runs `test(scope, other)` with both the blocking and the asyncio client.

    `scope` is the client's `lock` method, adapted to `async with`. `other` is a second client.
    """

    @pytest.mark.parametrize("api", ["blocking", "asyncio"])
    def run_test(api: str, address: str, client: fairlock.Client, other: fairlock.Client) -> None:
        @contextlib.asynccontextmanager
        async def blocking(key: str, **options: Any) -> AsyncIterator[fairlock.Lock]:
            with client.lock(key, **options) as lock:
                yield lock

        async def main() -> None:
            async with fairlock.AsyncClient(address) as async_client:
                scope: Any = blocking if api == "blocking" else async_client.lock
                await test(scope, other)

        asyncio.run(main())

    return run_test


async def resolve(result: Any) -> Any:
    """Return the value of a call of either client, awaiting it if necessary."""
    return await result if inspect.isawaitable(result) else result
