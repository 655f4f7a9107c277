"""Scopes as decorators. The function, not the client, decides between `with` and `async with`."""

import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from typing import Any, TypeGuard, cast

from . import _convert
from ._lock import BlockingScope
from ._scope import BaseLockScope

# A result is *lazy* if it does its work only later, when it is iterated, awaited or entered. By
# then the decorator has released the lock. These methods mark iterators and context managers.
_LAZY_PROTOCOLS = ("__next__", "__anext__", "__enter__", "__aenter__")
# The advice in error messages. It does not suggest a `with` block inside the generator, which would
# keep its lock if the consumer abandoned the generator.
_REMEDY = 'lock the code that iterates or awaits it (see "Streamed responses" in docs/recipes.md)'


class Decorator(BaseLockScope):
    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Decorate a regular or `async` function, so that each call holds the lock."""
        if not callable(function):
            raise TypeError(f"client.lock() can only decorate a function, got {function!r}")
        if _is_generator_function(function):
            raise TypeError(f"cannot decorate generator {function!r}; {_REMEDY}")

        unwrapped = inspect.unwrap(function)
        wraps_generator = _is_generator_function(unwrapped)

        def keys(*args: Any, **kwargs: Any) -> _convert.Keys:
            return self._keys(*args, **kwargs) if callable(self._keys) else self._keys

        def checked(result: Any, lazy_awaitable: Any) -> Any:
            """Return `result`, or cancel it and raise `TypeError` if it is lazy."""
            if _is_lazy(result, lazy_awaitable, wraps_generator):
                _cancel(result)
                raise TypeError(
                    f"{function!r} returned {result!r}, which would run without the lock; {_REMEDY}"
                )
            return result

        if inspect.iscoroutinefunction(function):
            from ._async_lock import AsyncScope  # asyncio is slow to import.

            @functools.wraps(function)
            async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
                scope = AsyncScope(self._client, keys(*args, **kwargs), self._options)
                scope._decorated = unwrapped
                async with scope:
                    # Only a coroutine is lazy here. Other awaitables, such as connection pools, are
                    # ordinary results of an `async` function.
                    return checked(await function(*args, **kwargs), Coroutine)

            return cast(F, async_wrapper)

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            scope = BlockingScope(self._client, keys(*args, **kwargs), self._options)
            scope._decorated = unwrapped
            with scope:
                return checked(function(*args, **kwargs), Awaitable)

        return cast(F, wrapper)


def _is_generator_function(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _is_lazy(result: object, lazy_awaitable: Any, wraps_generator: bool) -> bool:
    """Return whether `result` is lazy.

    `lazy_awaitable` is the class of the awaitables that count as lazy.
    """
    if isinstance(result, (Generator, AsyncGenerator, lazy_awaitable)):
        return True
    if _is_coroutine_list(result):
        return True

    # Another decorator that wraps a generator may have consumed it, which is fine, or have turned
    # it into an iterator or a context manager, which is lazy.
    return wraps_generator and any(hasattr(result, name) for name in _LAZY_PROTOCOLS)


def _is_coroutine_list(result: object) -> TypeGuard[list[Coroutine[Any, Any, Any]]]:
    """Return whether `result` is like `[fetch(url) for url in urls]`, which nothing has awaited."""
    if type(result) is not list or not result:
        return False
    return all(
        inspect.iscoroutine(item) and inspect.getcoroutinestate(item) == inspect.CORO_CREATED
        for item in result
    )


def _cancel(result: object) -> None:
    """Prevent a task from running, and a coroutine from warning that it was never awaited."""
    import asyncio

    if isinstance(result, asyncio.Task):
        result.cancel()
    elif isinstance(result, Coroutine):
        result.close()
    elif _is_coroutine_list(result):
        for coroutine in result:
            coroutine.close()
