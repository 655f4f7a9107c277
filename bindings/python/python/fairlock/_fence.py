"""Fencing for in-memory resources."""

from . import _convert, _native
from ._types import Key


class Fence:
    """Tracks the highest fencing token of each key and rejects lower ones.

    The protected resource calls `check` before a read and again, atomically, with the write.
    Checking only at the write loses updates. See "Fencing tokens" in docs/semantics.md.

        with mutex:
            fence.check(lock.key, lock.token)
            balance = account.balance
        with mutex:
            fence.check(lock.key, lock.token)
            account.balance = balance + 10

    A `Fence` lives in memory. For a database, see `fairlock.dbapi.fenced`.
    """

    def __init__(self) -> None:
        self._handle = _native.Fence()

    def check(self, key: Key, token: int, shared: bool = False) -> None:
        """Record `token`, or raise `StaleToken` if a higher one was recorded for `key`.

        Pass `shared=True` for a shared lock. A reader is compared only with writers, but its token
        fences off earlier writers. A semaphore's permits cannot fence a single resource.
        """
        self._handle.check(
            _convert.encode(key), _convert.token(token), _convert.flag(shared, "shared")
        )

    def highest(self, key: Key) -> int | None:
        """Return the highest token recorded for `key`, if any."""
        return self._handle.highest(_convert.encode(key))

    def forget(self, key: Key) -> None:
        """Remove `key`, after which any token is accepted. Use it for deleted resources."""
        self._handle.forget(_convert.encode(key))
