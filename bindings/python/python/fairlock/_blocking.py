"""The blocking API."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from . import _callback_thread, _convert, _native
from ._base import BaseClient, BaseLock
from ._dispatcher import Dispatcher
from ._types import Key, KeyState, LockPage, OnLost, Status, Waiters


class Lock(BaseLock, _native.ReleaseOnExit):
    """A lock granted by `Client.acquire`. Any thread may use it.

    The lock is released by `release()`, at the end of `with lock:`, or when this object is garbage
    collected. Keep a reference for as long as you need the lock.
    """

    def renew(self, lease: float | None = None) -> None:
        """Extend the lease to at least `lease` seconds from now (default: `self.lease`).

        See "Leases" in docs/semantics.md.

        Raises:
            LockLost: The lock is no longer held.
            ForkedClient: The lock belongs to the parent process.
        """
        self._handle.renew(_convert.optional_seconds(lease, "lease")).block()

    def release(self) -> bool:
        """Release the lock. Return `False` if it had already been lost.

        Idempotent. If the call is interrupted, the release continues in the background.

        Raises:
            ReleaseUnconfirmed: No server confirmed the release within 5 seconds.
            ForkedClient: The lock belongs to the parent process.
        """
        return self._handle.release().block()

    def wait_lost(self, timeout: float | None = None) -> str | None:
        """Wait until the lock is lost and return `lost_reason`.

        Return `None` if the lock is released or `timeout` seconds elapse first; `held`
        distinguishes the two. A timeout of `None` means no limit, and 0 returns immediately.
        """
        return self._handle.wait_lost(_convert.optional_seconds(timeout, "timeout"))

    def __enter__(self) -> Lock:
        self._push(self._handle)
        return self

    def _get_dispatcher(self) -> Dispatcher:
        return _callback_thread.get_dispatcher()


class LockScope(_native.ReleaseOnExit):
    """The context manager returned by `Client.lock`. Reusable, but not reentrant or shareable."""

    def __init__(self, acquire: Callable[[], Lock]) -> None:
        self._acquire = acquire
        self._acquiring = False

    def __enter__(self) -> Lock:
        if self._acquiring or self._entered:
            raise RuntimeError("scope is already in use; call client.lock() for each use")
        try:
            self._acquiring = True
            lock = self._acquire()
            self._push(lock._handle)
            # The reference keeps `on_lost` alive in a `with` statement that has no `as`.
            self._lock = lock
            return lock
        except BaseException as error:
            if self._entered:  # Interrupted by a signal handler just before returning.
                self.__exit__(type(error), error, None)
            raise
        finally:
            self._acquiring = False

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

    Calls release the GIL while they wait, and `KeyboardInterrupt` cancels them. Any request can
    raise `ConnectionFailed`, `Refused` or `ClientClosed`.
    """

    __slots__ = ()

    def connect(self) -> None:
        """Wait for a connection, or raise `ConnectionFailed`. Only needed to fail early."""
        self._handle.connect().block()

    def lock(
        self,
        key: Key,
        *,
        lease: float | None = None,
        wait: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> LockScope:
        """Return a context manager that calls `acquire` on entry and `Lock.release` on exit.

        Exit does not raise if the lock was lost, and a failed release never replaces an exception
        from the body.
        """
        return LockScope(
            lambda: self.acquire(
                key,
                lease=lease,
                wait=wait,
                keep_alive=keep_alive,
                max_hold=max_hold,
                on_lost=on_lost,
            )
        )

    def acquire(
        self,
        key: Key,
        *,
        lease: float | None = None,
        wait: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock:
        """Wait in the key's FIFO queue and return the lock. See "Locks" in docs/semantics.md.

        An interrupted call leaves the queue, and a grant that is already in flight is released.

        Args:
            key: 1 to 512 bytes. A `str` is encoded as UTF-8.
            lease: Seconds until the lock expires unless it is renewed. Default: 30.
            wait: Maximum seconds to wait, including retries. 0, the default, means no limit; use
                `try_acquire` to avoid waiting.
            keep_alive: Renew in the background every `lease / 3`. Requires a lease of at least 1
                second.
            max_hold: Seconds after which automatic renewal stops. Requires `keep_alive`.
            on_lost: Called once with `Lock.lost_reason` if the lock is lost before it is released.
                All callbacks share one daemon thread, so a slow one delays the others. Exceptions
                are passed to `threading.excepthook`.

        Raises:
            WaitTimeout: The lock was not granted within `wait`.
            TypeError, ValueError: An argument is invalid.
        """
        if on_lost is not None:
            _prepare_on_lost(on_lost)
        call = self._handle.acquire(
            _convert.encode(key),
            _convert.lease_options(lease, keep_alive, max_hold),
            _convert.optional_seconds(wait, "wait"),
        )
        return Lock(call.block(), key, on_lost)

    def try_acquire(
        self,
        key: Key,
        *,
        lease: float | None = None,
        keep_alive: bool = False,
        max_hold: float | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock | None:
        """Like `acquire`, but return `None` instead of waiting if the key is not free.

        Assign the result. `if client.try_acquire(key):` discards the lock, which releases it.
        """
        if on_lost is not None:
            _prepare_on_lost(on_lost)
        options = _convert.lease_options(lease, keep_alive, max_hold)
        handle = self._handle.try_acquire(_convert.encode(key), options).block()
        return None if handle is None else Lock(handle, key, on_lost)

    def release(self, key: Key, token: int) -> bool:
        """Release a lock by token. Return `False` if the token does not hold the key.

        The lock may belong to another client; see "Authorization" in docs/semantics.md.
        """
        return self._handle.release(_convert.encode(key), _convert.token(token)).block()

    def renew(self, key: Key, token: int, lease: float) -> bool:
        """Extend a lease, by token, to at least `lease` seconds from now.

        Return `False` if the token does not hold the key.
        """
        call = self._handle.renew(
            _convert.encode(key), _convert.token(token), _convert.seconds(lease, "lease")
        )
        return call.block()

    def inspect(self, key: Key) -> KeyState:
        """Return the key's holder and queue length."""
        return KeyState(*self._handle.inspect(_convert.encode(key)).block())

    def waiters(self, key: Key, *, limit: int = _native.DEFAULT_ROWS) -> Waiters:
        """Return the key's queue length and its first `limit` waiters (default: 1000)."""
        call = self._handle.waiters(_convert.encode(key), _convert.limit(limit))
        return _convert.waiters(*call.block())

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
        return _convert.lock_page(*call.block())

    def status(self) -> Status:
        """Return the status of the node that serves this client."""
        return Status(*self._handle.status().block())

    def close(self) -> None:
        """Release held locks, fail pending calls with `ClientClosed`, and disconnect.

        Idempotent. Waits at most 1 second for the server.
        """
        self._handle.close().block()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


def _prepare_on_lost(on_lost: OnLost) -> None:
    _convert.check_on_lost(on_lost)
    # If the callback thread cannot start, fail before the lock is requested.
    _callback_thread.get_dispatcher()
