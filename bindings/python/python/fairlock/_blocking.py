"""The blocking API."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from . import _callbacks, _convert, _green, _native, _owner
from ._base import BaseClient, BaseLock
from ._dispatcher import Dispatcher
from ._green import run
from ._scope import BaseLockScope
from ._types import Duration, Key, KeyFunction, KeyState, LockPage, OnLost, Status, Waiters


class Lock(BaseLock):
    """A lock granted by `Client.acquire`. Any thread may use it.

    Call `release()` or use `with lock:`, which raises `LockLost` on exit after a loss.
    Garbage collection never releases the lock; it issues a `RuntimeWarning`.
    """

    _lost_futures: dict[Dispatcher, Any] | None = None

    def renew(self, lease: Duration | None = None) -> None:
        """Extend the lease to at least `lease` seconds from now (default: `self.lease`).

        See "Leases" in docs/semantics.md.

        Raises:
            LockLost: The lock is no longer held.
            ForkedClient: The lock belongs to the parent process.
        """
        run(self._handle.renew(_convert.optional_seconds(lease, "lease")))

    def release(self) -> bool:
        """Release the lock. Return `False` if it had already been lost.

        Idempotent. If the call is interrupted, the release continues in the background.

        Raises:
            ReleaseUnconfirmed: No server confirmed the release within 5 seconds.
            ForkedClient: The lock belongs to the parent process.
        """
        return run(self._handle.release())

    def wait_lost(self, timeout: Duration | None = None) -> str | None:
        """Wait until the lock is lost and return `lost_reason`.

        Return `None` if the lock is released or `timeout` seconds elapse first; `held`
        distinguishes the two. A timeout of `None` means no limit, and 0 returns immediately.
        """
        limit = _convert.time_limit(timeout, "timeout")
        dispatcher = _green.current_dispatcher()
        if dispatcher is None:
            return self._handle.wait_lost(limit)
        # A loss listener cannot be removed, so all waits on one hub share one.
        futures = self._lost_futures = self._lost_futures or {}
        if dispatcher not in futures:
            futures[dispatcher], completion_id = dispatcher.new_future()
            self._handle.notify_lost(dispatcher.queue, completion_id)
        deadline = math.inf if limit is None else time.monotonic() + limit
        while not futures[dispatcher].ready() and (remaining := deadline - time.monotonic()) > 0:
            futures[dispatcher].wait(dispatcher.wait_step if limit is None else remaining)
        return self.lost_reason

    def __enter__(self) -> Lock:
        entry = self._new_entry(True)
        try:
            self._enter(entry, _owner.current(), 0)
            return self
        except BaseException:  # Raised by a signal handler.
            self._abort(entry)
            raise

    def _new_entry(self, raise_on_lost: bool) -> _native.Entry:
        run_release = run if _green.current_dispatcher() else None
        return _native.Entry(self, self._handle, raise_on_lost, run_release)

    def _get_dispatcher(self) -> Dispatcher:
        return _callbacks.get_dispatcher()


class LockScope(BaseLockScope):
    """The context manager and decorator from `Client.lock`. Threads can reuse and share it."""

    def __enter__(self) -> Lock:
        owner = _owner.current()
        lock: Lock | None = self._outer_lock(owner, 0)
        handle = entry = None
        try:
            if lock is None:
                if self._on_lost is not None:
                    _start_callbacks()
                handle = run(self._acquire())
                lock = Lock(self._client, handle, self._key, self._on_lost)
            entry = lock._new_entry(self._raise_on_lost)
            self._enter(entry, owner, 0)
            return lock
        except BaseException:  # A signal handler can raise after any step.
            if entry is not None:
                self._abort(entry)
            if handle is not None:
                handle.abandon()
            raise

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name):
            raise AttributeError(
                f"'LockScope' object has no attribute {name!r}; "
                "to get a lock, use `with client.lock(...) as lock:` or `client.acquire(...)`"
            )


class Client(BaseClient):
    """A thread-safe blocking client for a fairlock server or cluster.

        with fairlock.Client("127.0.0.1:7420") as client:
            with client.lock("order:42", wait=5) as lock:
                write_order(lock.token)

    Calls release the GIL while they wait, or yield under gevent and eventlet. `KeyboardInterrupt`
    cancels them. Any request can raise `ConnectionFailed`, `Refused` or `ClientClosed`.
    """

    __slots__ = ()

    def connect(self) -> None:
        """Wait for a connection, or raise `ConnectionFailed`. Only needed to fail early."""
        run(self._handle.connect())

    def lock(
        self,
        key: Key | KeyFunction,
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
    ) -> LockScope:
        """Return a context manager or decorator that holds the lock while its body runs.

            with client.lock("report", wait=5) as lock: ...

            @client.lock(lambda order_id: f"order:{order_id}")
            def ship(order_id): ...

        A release that fails at exit is only logged. Exit does nothing if the body released or
        detached the lock. See `acquire` for the other arguments and errors, and "Scopes" in
        docs/semantics.md.

        Args:
            key: In a decorator, this can be a function of the call's arguments.
            keep_alive: Default: true unless `lease` is given, so that a lease is a hard limit.
            reentrant: Share the lock, and its options, of an enclosing scope for the same client
                and key in this thread, greenlet or task.
            raise_on_lost: Whether exit raises `LockLost`.

        Raises:
            WouldDeadlock: On entry, if there is such an enclosing scope and `reentrant` is false.
            LockLost: On exit, if the lock was lost and the body raised no exception.
        """
        options = _convert.acquire_options(
            lease, keep_alive, max_hold, on_lost, min_hold, wait, blocking
        )
        return LockScope(self._handle, key, options, on_lost, reentrant, raise_on_lost)

    def acquire(
        self,
        key: Key,
        *,
        lease: Duration | None = None,
        wait: Duration | None = None,
        blocking: bool = True,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock:
        """Wait in the key's FIFO queue and return the lock. See "Locks" in docs/semantics.md.

        An interrupted call leaves the queue, and a grant that is already in flight is released.

        Args:
            key: 1 to 512 bytes. A `str` is encoded as UTF-8.
            lease: Seconds until the lock expires unless it is renewed. Default: 30.
            wait: Maximum seconds to wait, including retries. `None` (the default), infinity and 0
                all mean no limit.
            blocking: If false, raise `WaitTimeout` at once unless the key is free. Excludes `wait`.
            keep_alive: Renew in the background every `lease / 3`. Requires a lease of at least 1
                second.
            min_hold: Seconds after the grant for which the server keeps the key held, even if the
                lock is released or expires sooner. Releasing does not wait for it.
            max_hold: Seconds after which automatic renewal stops. Requires `keep_alive`.
            on_lost: Called once with `Lock.lost_reason` if the lock is lost before it is released.
                All callbacks share one daemon thread, so a slow one delays the others. Exceptions
                are passed to `threading.excepthook`. If `threading` is monkey-patched, each
                callback runs in a new greenlet.

        Raises:
            WaitTimeout: The lock was not granted within `wait`.
            TypeError, ValueError: An argument is invalid.
        """
        options = _convert.acquire_options(
            lease, keep_alive or False, max_hold, on_lost, min_hold, wait, blocking
        )
        if on_lost is not None:
            _start_callbacks()
        handle = run(self._handle.acquire(_convert.encode(key), options))
        return Lock(self._handle, handle, key, on_lost)._retain()

    def try_acquire(
        self,
        key: Key,
        *,
        lease: Duration | None = None,
        keep_alive: bool = False,
        min_hold: Duration | None = None,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock | None:
        """Like `acquire`, but return `None` instead of waiting if the key is not free."""
        options = _convert.acquire_options(lease, keep_alive or False, max_hold, on_lost, min_hold)
        if on_lost is not None:
            _start_callbacks()
        handle = run(self._handle.try_acquire(_convert.encode(key), options))
        return None if handle is None else Lock(self._handle, handle, key, on_lost)._retain()

    def attach(
        self,
        key: Key,
        token: int,
        *,
        lease: Duration | None = None,
        keep_alive: bool = False,
        max_hold: Duration | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock:
        """Take over a lock from `Lock.detach`, and renew it for `lease` seconds (default: 30).

            with client.attach("export", token, keep_alive=True): ...

        The options are those of `acquire`. An interrupted call does not release the lock.

        Raises:
            LockLost: The token no longer holds the key.
        """
        options = _convert.acquire_options(lease, keep_alive or False, max_hold, on_lost)
        if on_lost is not None:
            _start_callbacks()
        call = self._handle.attach(_convert.encode(key), _convert.token(token), options)
        return Lock(self._handle, run(call), key, on_lost)._retain()

    def locked(self, key: Key) -> bool:
        """Return whether any client holds the key. The answer can be outdated when it arrives."""
        return run(self._handle.locked(_convert.encode(key)))

    def force_release(self, key: Key) -> bool:
        """Release the key's current grant, ignoring `min_hold`. Return `False` if there is none.

        The holder is not notified until its next renewal or release. See "Leases" and
        "Authorization" in docs/semantics.md.
        """
        return run(self._handle.force_release(_convert.encode(key)))

    def release(self, key: Key, token: int) -> bool:
        """Release a lock by token. Return `False` if the token does not hold the key.

        The lock may belong to another client; see "Authorization" in docs/semantics.md.
        """
        return run(self._handle.release(_convert.encode(key), _convert.token(token)))

    def renew(self, key: Key, token: int, lease: Duration) -> bool:
        """Extend a lease, by token, to at least `lease` seconds from now.

        Return `False` if the token does not hold the key.
        """
        call = self._handle.renew(
            _convert.encode(key), _convert.token(token), _convert.seconds(lease, "lease")
        )
        return run(call)

    def inspect(self, key: Key) -> KeyState:
        """Return the key's holder and queue length."""
        return KeyState(*run(self._handle.inspect(_convert.encode(key))))

    def waiters(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Waiters:
        """Return the key's queue length and its first `limit` waiters (default: 1000)."""
        call = self._handle.waiters(_convert.encode(key), _convert.limit(limit))
        return _convert.waiters(*run(call))

    def locks(
        self,
        prefix: Key | None = None,
        *,
        after: Key | None = None,
        limit: int = _native.DEFAULT_ROWS,
    ) -> LockPage:
        """Return up to `limit` held locks (default: 1000) whose keys start with `prefix`.

        To get the next page, pass the result's `next` as `after`.
        """
        call = self._handle.locks(*_convert.page_options(prefix, after, limit))
        return _convert.lock_page(*run(call))

    def status(self) -> Status:
        """Return the status of the node that serves this client."""
        return Status(*run(self._handle.status()))

    def close(self) -> None:
        """Release held locks, fail pending calls with `ClientClosed`, and disconnect.

        Idempotent. Waits at most 1 second for the server.
        """
        run(self._handle.close())

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


def _start_callbacks() -> None:
    # If the callback thread cannot start, fail before the lock is requested.
    _callbacks.get_dispatcher()
