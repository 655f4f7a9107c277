"""Scope entry, nesting and decorators. `src/scope.rs` implements exit."""

from __future__ import annotations

import functools
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar, cast

from . import _convert, _native
from ._errors import WouldDeadlock
from ._types import Key, KeySet, OnLost

if TYPE_CHECKING:
    from ._asyncio import AsyncLock
    from ._blocking import Lock

F = TypeVar("F", bound=Callable[..., Any])

_LAZY_PROTOCOLS = ("__next__", "__anext__", "__enter__", "__aenter__")
_CO_ANY_GENERATOR = 0x220  # inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

# The caller's blocks, outermost first, as (entry, thread or greenlet id, task id or 0). The ids are
# needed because tasks and threads can inherit a context. The context is needed because a pool
# thread can enter a block on behalf of one request and then serve another.
Frame = tuple[_native.Entry, int, int]
_frames: ContextVar[tuple[Frame, ...]] = ContextVar("fairlock.frames", default=())


def current_lock() -> Lock | AsyncLock:
    """Return the lock of the innermost `with` block or decorated function.

        @client.lock("report")
        def report():
            write_report(fairlock.current_lock().token)

    Like a context variable, it is inherited by tasks that the block starts.

    Raises:
        RuntimeError: The caller is not inside such a block.
    """
    for entry, _, _ in reversed(_frames.get()):
        if (lock := entry.lock) is not None:
            return cast("Lock | AsyncLock", lock)
    raise RuntimeError("current_lock() was called outside a lock's scope")


class Scope(_native.Scope):
    __slots__ = ()

    # Used by `src/scope.rs`.
    _frames = _frames
    _getframe = sys._getframe

    def _enter(self, entry: _native.Entry, owner: int, task: int) -> None:
        """Begin a block. Must be called directly by `__enter__` or `__aenter__`."""
        # Exit may run in another context, so ended blocks are removed here.
        frames = _frames.get()
        while frames and frames[-1][0].lock is None:
            frames = frames[:-1]
        if frames:  # Blocks in generators can end in any order.
            frames = tuple(frame for frame in frames if frame[0].lock is not None)
        _frames.set(frames + ((entry, owner, task),))
        caller = sys._getframe(1).f_back
        in_generator = caller is not None and caller.f_code.co_flags & _CO_ANY_GENERATOR
        self._push(entry, owner, id(caller) if in_generator else None)


class BaseLockScope(Scope):
    __slots__ = (
        "_client",
        "_encoded",
        "_key",
        "_on_lost",
        "_options",
        "_raise_on_lost",
        "_reentrant",
    )

    def __init__(
        self,
        client: _native.Client,
        key: Key | KeySet | Callable[..., Key | KeySet],
        options: _convert.AcquireOptions,
        on_lost: OnLost | None,
        reentrant: bool,
        raise_on_lost: bool,
    ) -> None:
        self._client = client
        self._key: Any = key
        self._encoded = None if callable(key) else _convert.encode_keys(key)
        self._options = options
        self._on_lost = on_lost
        self._reentrant = reentrant is not False and _convert.flag(reentrant, "reentrant")
        self._raise_on_lost = raise_on_lost is True or _convert.flag(raise_on_lost, "raise_on_lost")

    def _acquire(self) -> _native.Call[_native.Lock]:
        if self._encoded is None:
            raise TypeError("key can be a function only when client.lock() is used as a decorator")
        return self._client.acquire(self._encoded, self._options)

    def _outer_lock(self, owner: int, task: int) -> Any:
        """Return the lock to reenter, or `None` if the caller has to acquire the key."""
        for entry, outer_owner, outer_task in _frames.get():
            lock = entry.lock
            if lock is None or lock._client is not self._client or outer_owner != owner:
                continue
            if task and outer_task and task != outer_task:
                continue
            wanted = self._encoded if isinstance(self._encoded, list) else [self._encoded]
            common = [key for key in wanted if key and lock._handle.token_for(key)]
            if not common or not (lock.held or lock.lost_reason):
                continue
            if task != outer_task:
                hint = "blocking and asyncio scopes cannot share it"
            elif lock._options[-1] != self._options[-1]:
                hint = "it cannot be reentered in another mode"
            elif not len(common) == len(wanted) == len(lock.keys):
                hint = "overlapping lock sets cannot be nested"
            elif not self._reentrant:
                hint = "pass reentrant=True to share it"
                if (mode := self._options[-1]) and (limit := mode[1]):
                    hint += f", or use acquire(key, limit={limit}) to take another permit"
            else:
                lock.check()
                return lock
            key = _convert.decode_key(common[0])
            error = WouldDeadlock(f"an enclosing scope already has lock {key!r}; {hint}")
            error.key = key
            raise error
        return None

    def __call__(self, function: F) -> F:
        """Decorate a regular or `async` function, so that each call holds the lock."""
        import inspect

        if not callable(function):
            raise TypeError(f"client.lock() can only decorate a function, got {function!r}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"cannot decorate generator {function!r}; use `with` in its body")
        inner = inspect.unwrap(function)
        wraps_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
        settings = (self._options, self._on_lost, self._reentrant, self._raise_on_lost)

        def key(*args: Any, **kwargs: Any) -> Any:
            return self._key(*args, **kwargs) if callable(self._key) else self._key

        if inspect.iscoroutinefunction(function):
            from ._asyncio import AsyncLockScope

            @functools.wraps(function)
            async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
                async with AsyncLockScope(self._client, key(*args, **kwargs), *settings):
                    return await function(*args, **kwargs)

            return cast(F, async_wrapper)

        from ._blocking import LockScope

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            with LockScope(self._client, key(*args, **kwargs), *settings):
                result = function(*args, **kwargs)
                # A wrapper may consume its generator or turn it into a context manager.
                if isinstance(result, Generator | AsyncGenerator | Awaitable) or (
                    wraps_generator and any(hasattr(result, name) for name in _LAZY_PROTOCOLS)
                ):
                    _cancel(result)
                    raise TypeError(
                        f"{function!r} returned {result!r}, which would run without the lock; "
                        "use `with` inside the generator or coroutine"
                    )
                return result

        return cast(F, wrapper)

    def __repr__(self) -> str:
        return f"<fairlock.{type(self).__name__} {self._key!r}>"


def _cancel(result: object) -> None:
    """Prevent a task from running, and a coroutine from warning that it was never awaited."""
    import asyncio

    if isinstance(result, asyncio.Task):
        result.cancel()
    elif isinstance(result, Coroutine):
        result.close()
