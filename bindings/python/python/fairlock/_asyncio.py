"""The asyncio API. It mirrors `_blocking`, which documents the arguments and errors."""

from collections.abc import AsyncGenerator, Iterable
from typing import TYPE_CHECKING, Self, Unpack

from . import _convert, _kept, _native, _tracing
from ._async_lock import AsyncLock, AsyncScope
from ._base import BaseClient, BaseElection
from ._decorator import Decorator
from ._event_loop import run
from ._kept_request import Request
from ._options import (
    AcquireOptions,
    AttachOptions,
    CampaignOptions,
    Options,
    ScopeOptions,
    SemaphoreOptions,
    TryAcquireOptions,
    parse,
    should_log,
)
from ._types import (
    Duration,
    Holders,
    Key,
    KeyFunction,
    KeysFunction,
    KeyState,
    Leader,
    LockPage,
    Status,
    Waiters,
)


class AsyncLockScope(AsyncScope, Decorator):
    """The context manager and decorator from `AsyncClient.lock`. Tasks can reuse and share it."""

    _usage = "`async with client.lock(...) as lock:` or `await client.acquire(...)`"

    if not TYPE_CHECKING:  # Type checkers would otherwise accept `with`.

        def __enter__(self):
            raise TypeError("use `async with client.lock(...)` with an AsyncClient, not `with`")


class AsyncCampaignScope(AsyncLockScope):
    _usage = "`async with election.campaign(value) as leadership:`"


class AsyncElection(BaseElection):
    """A leader election from `AsyncClient.election`. See `Election`."""

    def campaign(self, value: str | bytes, **options: Unpack[CampaignOptions]) -> AsyncLockScope:
        """Return a scope that waits for leadership and resigns at exit. See `Election.campaign`."""
        value = _convert.encode(value, "value")
        parsed = parse(options, CampaignOptions, value=value, is_campaign=True)
        return AsyncCampaignScope(self._client, self._key, parsed)

    async def leader(self) -> Leader | None:
        """Return the current leader, if any. Requires the `inspect` permission."""
        return _convert.leader(await run(self._client._handle.leader(self._key)))

    async def observe(self) -> AsyncGenerator[Leader | None]:
        """Yield the current leader or `None`, and then each change. See `Election.observe`."""
        leader = await self.leader()
        while True:
            yield leader
            known = None if leader is None else leader.token
            call = self._client._handle.leader_changed(self._key, known)
            leader = _convert.leader(await run(call))


class AsyncClient(BaseClient):
    """An asyncio client with the same options, methods and errors as `Client`.

        async with fairlock.AsyncClient("127.0.0.1:7420") as client:
            async with client.lock("order:42", wait=5) as lock:
                await write_order(lock.token)

    The client is not bound to an event loop. I/O and automatic renewal run on a background thread
    and continue while a loop is blocked. Other frameworks, such as trio, are not supported.
    """

    async def connect(self) -> None:
        """Wait for a connection, or raise `ConnectionFailed`. Only needed to fail early."""
        await run(self._handle.connect())

    def lock(self, key: Key | KeyFunction, **options: Unpack[ScopeOptions]) -> AsyncLockScope:
        """Return an `async with` context manager or a decorator. See `Client.lock`."""
        keys = _convert.scope_keys(key, _convert.encode)
        return AsyncLockScope(self, keys, parse(options, ScopeOptions))

    def semaphore(
        self, key: Key | KeyFunction, limit: int, **options: Unpack[SemaphoreOptions]
    ) -> AsyncLockScope:
        """Return a scope that holds `weight` of `limit` permits. See `Client.semaphore`."""
        parsed = parse(options, SemaphoreOptions, limit=_convert.permits(limit))
        return AsyncLockScope(self, _convert.scope_keys(key, _convert.encode), parsed)

    def lock_all(
        self, keys: Iterable[Key] | KeysFunction, **options: Unpack[ScopeOptions]
    ) -> AsyncLockScope:
        """Like `lock`, but for 1 to 1,024 keys. See `Client.lock_all`."""
        key_set = _convert.scope_keys(keys, _convert.key_set)
        return AsyncLockScope(self, key_set, parse(options, ScopeOptions))

    def election(self, key: Key) -> AsyncElection:
        """Return the leader election for `key`. Does not contact the server."""
        return AsyncElection(self, key)

    async def acquire(self, key: Key, **options: Unpack[AcquireOptions]) -> AsyncLock:
        """Wait in the key's FIFO queue and return the lock. See `Client.acquire`.

        A cancelled call leaves the queue, and a grant that is already in flight is released.
        The call raises `LockLost` if the event loop was blocked for 30 s after the grant arrived.
        `on_lost` must be a regular function. It runs on the current event loop in a copy of the
        caller's context, and its exceptions are treated like those of any loop callback.
        """
        return await self._acquire(_convert.encode(key), parse(options, AcquireOptions))

    async def try_acquire(self, key: Key, **options: Unpack[TryAcquireOptions]) -> AsyncLock | None:
        """Like `acquire`, but return `None` instead of waiting if the key is not free."""
        return await self._try_acquire(_convert.encode(key), parse(options, TryAcquireOptions))

    async def acquire_all(
        self, keys: Iterable[Key], **options: Unpack[AcquireOptions]
    ) -> AsyncLock:
        """Like `acquire`, but for a set of keys. See `Client.lock_all`."""
        return await self._acquire(_convert.key_set(keys), parse(options, AcquireOptions))

    async def try_acquire_all(
        self, keys: Iterable[Key], **options: Unpack[TryAcquireOptions]
    ) -> AsyncLock | None:
        """Like `try_acquire`, but for a set of keys. See `Client.lock_all`."""
        return await self._try_acquire(_convert.key_set(keys), parse(options, TryAcquireOptions))

    async def attach(self, key: Key, token: int, **options: Unpack[AttachOptions]) -> AsyncLock:
        """Take over a detached lock, or raise `LockLost`. See `Client.attach`."""
        parsed = parse(options, AttachOptions)
        call = self._handle.attach(
            _convert.encode(key), _convert.token(token), parsed, should_log()
        )
        return AsyncLock(self, await run(call), parsed)._with_granted_mode()._retain(parsed.on_lost)

    async def _acquire(self, keys: _convert.Keys, options: Options) -> AsyncLock:
        call = self._handle.acquire(keys, options, options.time_left(), should_log())
        runner = Request(self, keys, options).run_async if _kept.locks else run
        handle = await _tracing.acquire_async(runner, call, keys, options)
        return AsyncLock(self, handle, options)._retain(options.on_lost)

    async def _try_acquire(self, keys: _convert.Keys, options: Options) -> AsyncLock | None:
        call = self._handle.try_acquire(keys, options, should_log())
        runner = Request(self, keys, options, is_try=True).run_async if _kept.locks else run
        handle = await _tracing.acquire_async(runner, call, keys, options)
        if handle is None:
            return None
        return AsyncLock(self, handle, options)._retain(options.on_lost)

    async def locked(self, key: Key) -> bool:
        """Return whether any client holds the key. The answer can be outdated when it arrives."""
        return await run(self._handle.locked(_convert.encode(key)))

    async def evict(self, key: Key, token: int | None = None) -> bool:
        """Evict the key's holders, or one of them. See `Client.evict`."""
        token = None if token is None else _convert.token(token)
        return await run(self._handle.evict(_convert.encode(key), token))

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
        return _convert.key_state(await run(self._handle.inspect(_convert.encode(key))))

    async def holders(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Holders:
        """Return the key's number of holders and the first `limit` of them (default: 1000)."""
        call = self._handle.holders(_convert.encode(key), _convert.row_limit(limit))
        return _convert.holders(await run(call))

    async def waiters(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Waiters:
        """Return the key's queue length and its first `limit` waiters (default: 1000)."""
        call = self._handle.waiters(_convert.encode(key), _convert.row_limit(limit))
        return _convert.waiters(await run(call))

    async def locks(
        self,
        prefix: Key | None = None,
        *,
        after: str | None = None,
        limit: int = _native.DEFAULT_ROWS,
    ) -> LockPage:
        """Return a page of held locks whose keys start with `prefix`. See `Client.locks`."""
        call = self._handle.locks(
            prefix=_convert.prefix(prefix),
            after=_convert.cursor(after),
            limit=_convert.row_limit(limit),
        )
        return _convert.lock_page(await run(call))

    async def status(self) -> Status:
        """Return the status of the node that serves this client."""
        return _convert.status(await run(self._handle.status()))

    async def close(self) -> None:
        """Fail pending and new calls. This releases no held lock. See `Client.close`."""
        if self._stop_sharing():
            await run(self._core.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()
