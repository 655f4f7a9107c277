"""The asyncio API. It mirrors `_blocking`, which documents the arguments and errors."""

from __future__ import annotations

from asyncio import Future, current_task, get_running_loop, shield
from collections.abc import AsyncGenerator, Iterable
from types import TracebackType
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from . import _convert, _native, _owner
from ._base import BaseClient, BaseElection, BaseLock
from ._dispatcher import Dispatcher
from ._event_loop import get_dispatcher, lost_future, run
from ._scope import BaseLockScope, Scope
from ._types import (
    Duration,
    Holders,
    Key,
    KeyFunction,
    KeysFunction,
    KeyState,
    Leader,
    LockPage,
    OnLost,
    Status,
    Waiters,
)


class _AsyncScope(Scope):
    __slots__ = ()

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if release := self._leave(exc_type is not None):
            try:
                await run(release)
            except BaseException:
                release.spawn()  # There may be no running loop if the coroutine is being closed.
                raise


class AsyncLock(BaseLock, _AsyncScope):
    """A lock granted by `AsyncClient.acquire`. Any task on any event loop may use it.

    Call `release()` or use `async with lock:`, which calls `check()` on entry and raises `LockLost`
    on exit after a loss. Garbage collection never releases the lock; it issues a `RuntimeWarning`.
    """

    # Keyed by id(loop). The loop's dispatcher keeps a future alive until it is resolved.
    _lost_futures: WeakValueDictionary[int, Future[str | None]] | None = None

    async def renew(self, lease: Duration | None = None) -> None:
        """Extend the lease, or raise `LockLost`. See `Lock.renew`."""
        await run(self._handle.renew(_convert.optional_seconds(lease, "lease")))

    async def release(self) -> bool:
        """Release the lock. Return `False` if it had already been lost. See `Lock.release`.

        If the task is cancelled, the release continues in the background.
        """
        return await run(self._handle.release())

    async def resign(self) -> bool:
        """End a leadership from `AsyncElection.campaign`. The same as `release`."""
        return await self.release()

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
        self.check()
        entry = _native.Entry(self, self._handle, True, None)
        self._enter(entry, _owner.current(), id(current_task()))
        return self

    def _get_dispatcher(self) -> Dispatcher:
        return get_dispatcher(get_running_loop())


class AsyncLockScope(BaseLockScope, _AsyncScope):
    """The context manager and decorator from `AsyncClient.lock`. Tasks can reuse and share it."""

    _usage = "`async with client.lock(...) as lock:` or `await client.acquire(...)`"

    async def __aenter__(self) -> AsyncLock:
        owner, task = _owner.current(), id(current_task())
        lock: AsyncLock | None = self._outer_lock(owner, task)
        if lock is None:
            lock = AsyncLock(
                self._client, await run(self._acquire()), self._key, self._options, self._on_lost
            )
        self._enter(_native.Entry(lock, lock._handle, self._raise_on_lost, None), owner, task)
        return lock

    if not TYPE_CHECKING:  # Type checkers would otherwise accept `with` and any attribute.

        def __enter__(self):
            raise TypeError("use `async with client.lock(...)` with an AsyncClient, not `with`")

        def __getattr__(self, name):
            raise AttributeError(
                f"{type(self).__name__!r} object has no attribute {name!r}; "
                f"to get a lock, use {self._usage}"
            )


class AsyncCampaignScope(AsyncLockScope):
    _usage = "`async with election.campaign(value) as term:`"


class AsyncElection(BaseElection):
    """A leader election from `AsyncClient.election`. See `Election`."""

    __slots__ = ()

    def campaign(
        self,
        value: str | bytes,
        *,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
        raise_on_lost: bool = True,
    ) -> AsyncLockScope:
        """Return a scope that waits for leadership and resigns at exit. See `Election.campaign`."""
        value = _convert.encode(value, "value")
        options = _convert.acquire_options(
            lease, True, max_hold, on_lost, wait=wait, blocking=blocking, value=value
        )
        return AsyncCampaignScope(self._client, self._key, options, on_lost, False, raise_on_lost)

    async def leader(self) -> Leader | None:
        """Return the current leader, if any. Requires the `inspect` permission."""
        return _convert.leader(await run(self._client.leader(self._encoded)))

    async def observe(self) -> AsyncGenerator[Leader | None, None]:
        """Yield the current leader or `None`, and then each change. See `Election.observe`."""
        leader = await self.leader()
        while True:
            yield leader
            known = None if leader is None else leader.token
            leader = _convert.leader(await run(self._client.leader_changed(self._encoded, known)))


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
        key: Key | KeyFunction,
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool | None = None,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
        reentrant: bool = False,
        raise_on_lost: bool = True,
    ) -> AsyncLockScope:
        """Return an `async with` context manager or a decorator. See `Client.lock`."""
        options = _convert.acquire_options(
            lease, keep_alive, max_hold, on_lost, min_hold, wait, blocking, shared, limit
        )
        return AsyncLockScope(self._handle, key, options, on_lost, reentrant, raise_on_lost)

    def semaphore(
        self,
        key: Key | KeyFunction,
        limit: int,
        *,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool | None = None,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
        reentrant: bool = False,
        raise_on_lost: bool = True,
    ) -> AsyncLockScope:
        """Return a scope that holds one of `limit` permits. See `Client.semaphore`."""
        options = _convert.acquire_options(
            lease,
            keep_alive,
            max_hold,
            on_lost,
            min_hold,
            wait,
            blocking,
            limit=_convert.permits(limit),
        )
        return AsyncLockScope(self._handle, key, options, on_lost, reentrant, raise_on_lost)

    def lock_all(
        self,
        keys: Iterable[Key] | KeysFunction,
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool | None = None,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
        reentrant: bool = False,
        raise_on_lost: bool = True,
    ) -> AsyncLockScope:
        """Like `lock`, but for 1 to 1,024 keys. See `Client.lock_all`."""
        options = _convert.acquire_options(
            lease, keep_alive, max_hold, on_lost, min_hold, wait, blocking, shared, limit
        )
        return AsyncLockScope(
            self._handle, _convert.scope_keys(keys), options, on_lost, reentrant, raise_on_lost
        )

    def election(self, key: Key) -> AsyncElection:
        """Return the leader election for `key`. Does not contact the server."""
        return AsyncElection(self._handle, key)

    async def acquire(
        self,
        key: Key,
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock:
        """Wait in the key's FIFO queue and return the lock. See `Client.acquire`.

        A cancelled call leaves the queue, and a grant that is already in flight is released.
        `on_lost` must be a regular function. It runs on the current event loop, and its exceptions
        are passed to the loop's exception handler.
        """
        options = _convert.acquire_options(
            lease, keep_alive or False, max_hold, on_lost, min_hold, wait, blocking, shared, limit
        )
        handle = await run(self._handle.acquire(_convert.encode(key), options))
        return AsyncLock(self._handle, handle, key, options, on_lost)._retain()

    async def try_acquire(
        self,
        key: Key,
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock | None:
        """Like `acquire`, but return `None` instead of waiting if the key is not free."""
        options = _convert.acquire_options(
            lease, keep_alive or False, max_hold, on_lost, min_hold, shared=shared, limit=limit
        )
        handle = await run(self._handle.try_acquire(_convert.encode(key), options))
        return (
            None
            if handle is None
            else AsyncLock(self._handle, handle, key, options, on_lost)._retain()
        )

    async def acquire_all(
        self,
        keys: Iterable[Key],
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock:
        """Like `acquire`, but for a set of keys. See `Client.lock_all`."""
        keys = _convert.key_set(keys)
        options = _convert.acquire_options(
            lease, keep_alive or False, max_hold, on_lost, min_hold, wait, blocking, shared, limit
        )
        handle = await run(self._handle.acquire(_convert.encode_keys(keys), options))
        return AsyncLock(self._handle, handle, keys, options, on_lost)._retain()

    async def try_acquire_all(
        self,
        keys: Iterable[Key],
        *,
        shared: bool = False,
        limit: int | None = None,
        lease: Duration | None = None,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock | None:
        """Like `try_acquire`, but for a set of keys. See `Client.lock_all`."""
        keys = _convert.key_set(keys)
        options = _convert.acquire_options(
            lease, keep_alive or False, max_hold, on_lost, min_hold, shared=shared, limit=limit
        )
        handle = await run(self._handle.try_acquire(_convert.encode_keys(keys), options))
        return (
            None
            if handle is None
            else AsyncLock(self._handle, handle, keys, options, on_lost)._retain()
        )

    async def attach(
        self,
        key: Key,
        token: int,
        *,
        lease: Duration | None = None,
        keep_alive: bool = False,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> AsyncLock:
        """Take over a detached lock, or raise `LockLost`. See `Client.attach`."""
        options = _convert.acquire_options(lease, keep_alive or False, max_hold, on_lost)
        call = self._handle.attach(_convert.encode(key), _convert.token(token), options)
        return AsyncLock(self._handle, await run(call), key, options, on_lost)._retain()

    async def locked(self, key: Key) -> bool:
        """Return whether any client holds the key. The answer can be outdated when it arrives."""
        return await run(self._handle.locked(_convert.encode(key)))

    async def force_release(self, key: Key) -> bool:
        """Release the key's holders. See `Client.force_release`."""
        return await run(self._handle.force_release(_convert.encode(key)))

    async def release(self, key: Key, token: int) -> bool:
        """Release a lock by token. See `Client.release`."""
        return await run(self._handle.release(_convert.encode(key), _convert.token(token)))

    async def renew(self, key: Key, token: int, lease: Duration) -> bool:
        """Extend a lease by token. See `Client.renew`."""
        call = self._handle.renew(
            _convert.encode(key), _convert.token(token), _convert.seconds(lease, "lease")
        )
        return await run(call)

    async def inspect(self, key: Key) -> KeyState:
        """Return the key's holder and queue length."""
        return _convert.key_state(*await run(self._handle.inspect(_convert.encode(key))))

    async def holders(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Holders:
        """Return the key's number of holders and the first `limit` of them (default: 1000)."""
        call = self._handle.holders(_convert.encode(key), _convert.limit(limit))
        return _convert.holders(*await run(call))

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
