"""The asyncio API. It mirrors `_blocking`, which documents the arguments and errors."""

from __future__ import annotations

from asyncio import Future, get_running_loop, shield
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from . import _convert, _native
from ._base import BaseClient, BaseLock
from ._dispatcher import Dispatcher
from ._event_loop import get_dispatcher, lost_future, run
from ._types import Key, KeyState, LockPage, OnLost, Status, Waiters


class AsyncLock(BaseLock):
    """A lock granted by `AsyncClient.acquire`. Any task on any event loop may use it.

    The lock is released by `release()`, at the end of `async with lock:`, or when this object is
    garbage collected. Keep a reference for as long as you need the lock.
    """

    # Keyed by id(loop). The loop's dispatcher keeps a future alive until it is resolved.
    _lost_futures: WeakValueDictionary[int, Future[str | None]] | None = None

    async def renew(self, lease: float | None = None) -> None:
        """Extend the lease, or raise `LockLost`. See `Lock.renew`."""
        await run(self._handle.renew(_convert.optional_seconds(lease, "lease")))

    async def release(self) -> bool:
        """Release the lock. Return `False` if it had already been lost. See `Lock.release`.

        If the task is cancelled, the release continues in the background.
        """
        return await run(self._handle.release())

    async def wait_lost(self) -> str | None:
        """Wait until the lock is lost and return `lost_reason`, or `None` once it is released.

        Cancelling the wait, for example with `asyncio.wait_for`, does not affect the lock.
        """
        # A loss listener cannot be removed, so all waits on one loop share one.
        loop = get_running_loop()
        if self._lost_futures is None:
            self._lost_futures = WeakValueDictionary()
        future = self._lost_futures.get(id(loop))
        if future is None:
            future = self._lost_futures[id(loop)] = lost_future(loop, self._handle)
        return await shield(future)

    async def __aenter__(self) -> AsyncLock:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except Exception as error:
            # A failed release must not replace the body's exception.
            if exc is None:
                raise
            if hasattr(exc, "add_note"):  # Python 3.11 and later
                exc.add_note(f"releasing the lock also failed: {error}")

    def _get_dispatcher(self) -> Dispatcher:
        return get_dispatcher(get_running_loop())


class AsyncLockScope:
    """The context manager from `AsyncClient.lock`. Reusable, but not reentrant or shareable."""

    def __init__(self, acquire: Callable[[], Awaitable[AsyncLock]]) -> None:
        self._acquire = acquire
        self._acquiring = False
        self._lock: AsyncLock | None = None

    async def __aenter__(self) -> AsyncLock:
        if self._acquiring or self._lock is not None:
            raise RuntimeError("scope is already in use; call client.lock() for each use")
        try:
            self._acquiring = True
            self._lock = await self._acquire()
            return self._lock
        finally:
            self._acquiring = False

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        lock, self._lock = self._lock, None
        if lock is None:
            raise RuntimeError("scope has not been entered")
        await lock.__aexit__(exc_type, exc, traceback)

    if not TYPE_CHECKING:  # Type checkers would otherwise accept `with` and any attribute.

        def __enter__(self):
            raise TypeError("use `async with client.lock(...)` with an AsyncClient, not `with`")

        def __exit__(self, *exc_info):
            """Never called, but `with` looks it up before it calls `__enter__`."""

        def __getattr__(self, name):
            raise AttributeError(
                f"'AsyncLockScope' object has no attribute {name!r}; to get a lock, "
                "use `async with client.lock(...) as lock:` or `await client.acquire(...)`"
            )


class AsyncClient(BaseClient):
    """An asyncio client with the same options, methods and errors as `Client`.

        async with fairlock.AsyncClient("127.0.0.1:7420") as client:
            async with client.lock("order:42", wait=5) as lock:
                await write_order(lock.token)

    The client is not bound to an event loop. I/O and automatic renewal run on a background thread
    and continue while a loop is blocked.
    """

    __slots__ = ()

    async def connect(self) -> None:
        """Wait for a connection, or raise `ConnectionFailed`. Only needed to fail early."""
        await run(self._handle.connect())

    def lock(
        self,
        key: Key,
        *,
        lease: float | None = None,
        wait: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLockScope:
        """Return an `async with` context manager that holds the lock. See `Client.lock`."""
        return AsyncLockScope(
            lambda: self.acquire(
                key,
                lease=lease,
                wait=wait,
                keep_alive=keep_alive,
                max_hold=max_hold,
                on_lost=on_lost,
            )
        )

    async def acquire(
        self,
        key: Key,
        *,
        lease: float | None = None,
        wait: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock:
        """Wait in the key's FIFO queue and return the lock. See `Client.acquire`.

        A cancelled call leaves the queue, and a grant that is already in flight is released.
        `on_lost` must be a regular function. It runs on the current event loop, and its exceptions
        are passed to the loop's exception handler.
        """
        if on_lost is not None:
            _convert.check_on_lost(on_lost)
        call = self._handle.acquire(
            _convert.encode(key),
            _convert.lease_options(lease, keep_alive, max_hold),
            _convert.optional_seconds(wait, "wait"),
        )
        return AsyncLock(await run(call), key, on_lost)

    async def try_acquire(
        self,
        key: Key,
        *,
        lease: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock | None:
        """Return the lock, or `None` if the key is not free. See `Client.try_acquire`."""
        if on_lost is not None:
            _convert.check_on_lost(on_lost)
        options = _convert.lease_options(lease, keep_alive, max_hold)
        handle = await run(self._handle.try_acquire(_convert.encode(key), options))
        return None if handle is None else AsyncLock(handle, key, on_lost)

    async def release(self, key: Key, token: int) -> bool:
        """Release a lock by token. See `Client.release`."""
        return await run(self._handle.release(_convert.encode(key), _convert.token(token)))

    async def renew(self, key: Key, token: int, lease: float) -> bool:
        """Extend a lease by token. See `Client.renew`."""
        call = self._handle.renew(
            _convert.encode(key), _convert.token(token), _convert.seconds(lease, "lease")
        )
        return await run(call)

    async def inspect(self, key: Key) -> KeyState:
        """Return the key's holder and queue length."""
        return KeyState(*await run(self._handle.inspect(_convert.encode(key))))

    async def waiters(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Waiters:
        """Return the key's queue length and its first `limit` waiters (default: 1000)."""
        call = self._handle.waiters(_convert.encode(key), _convert.limit(limit))
        return _convert.waiters(*await run(call))

    async def locks(
        self,
        prefix: Key | None = None,
        *,
        after: Key | None = None,
        limit: int = _native.DEFAULT_ROWS,
    ) -> LockPage:
        """Return a page of held locks whose keys start with `prefix`. See `Client.locks`."""
        call = self._handle.locks(*_convert.page_options(prefix, after, limit))
        return _convert.lock_page(*await run(call))

    async def status(self) -> Status:
        """Return the status of the node that serves this client."""
        return Status(*await run(self._handle.status()))

    async def close(self) -> None:
        """Release held locks, fail pending calls and disconnect. See `Client.close`."""
        await run(self._handle.close())

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()
