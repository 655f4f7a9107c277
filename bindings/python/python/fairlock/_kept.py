"""Keeps a key past the end of its block, until a transaction that the block wrote in has ended.

`_django_hooks` reports the writes and the end of each transaction. A lock's first write gives it a
`Keeper`, which `src/scope.rs` asks before the lock's last block releases it. A *kept* lock has no
open block, and is in `locks`. It leaves that state in one of these ways:

- Its transactions end, which releases it.
- A later scope of its transaction takes it over (see `_kept_request`).
- It is *given up*, that is, released before the commit: for another request of its transaction, at
  the time limit, or at the exit of the process.

Only the thread that removes a lock from `locks` may release it or take it over. That needs no
mutex, which a fork or a signal handler could find locked.
"""

# The annotations name a class whose module imports this one.
from __future__ import annotations

import atexit
import logging
import time
import weakref
from _queue import SimpleQueue  # Unlike `queue`, this is never monkey-patched.
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from . import _callbacks, _convert, _green, _native
from ._errors import Error

if TYPE_CHECKING:
    from ._base import BaseLock

# The seconds for which a key is kept, from the end of its first block. This ends a deadlock between
# a kept key and a row lock, which neither the server nor the database can detect.
LIMIT = 5.0
_OVERDUE = f"the transaction was still open {LIMIT:g} s after the block"
# A long import can give up any number of keys, so only the first ones of a transaction are logged.
MAX_LOGGED = 10

locks: dict[BaseLock, Keeper] = {}

_logger = logging.getLogger("fairlock")


class Transaction:
    """The locks under which one open database transaction has written."""

    def __init__(self) -> None:
        self.locks: set[BaseLock] = set()
        # Those of `locks` that have been kept, by their keys with the namespace.
        self.by_key: dict[bytes, BaseLock] = {}
        self.given_up = 0

    def record_write(self, lock: BaseLock) -> None:
        """Record a write in a block of `lock`, which must be exclusive."""
        if lock in self.locks:
            return
        if lock._keeper is None:
            lock._keeper = Keeper()
        self.locks.add(lock)
        lock._keeper.transactions.add(self)

    def forget(self, lock: BaseLock) -> None:
        self.locks.discard(lock)
        for key in _full_keys(lock):
            if self.by_key.get(key) is lock:
                self.by_key.pop(key, None)

    def end(self, *, has_committed: bool) -> None:
        """Release the kept locks that no other transaction needs, and wait for the replies."""
        written = self.locks.copy()
        self.locks.clear()
        self.by_key.clear()

        # Start all releases before waiting for one, so that they share a round trip or a timeout.
        released = []
        for lock in written:
            keeper = lock._keeper
            assert keeper is not None
            keeper.transactions.discard(self)
            if not keeper.transactions and _start_release(lock):
                released.append((lock, keeper))

        for lock, keeper in released:
            # The client logs a failed release. An exception would make the commit look failed.
            with suppress(Error):
                was_held = _green.run(lock._handle.release())
                if has_committed and keeper.was_held and not was_held:
                    _warn(lock, "was lost before Django committed")


class Keeper:
    """Decides whether one lock outlasts its block."""

    def __init__(self) -> None:
        self.transactions: set[Transaction] = set()
        self.deadline: float | None = None
        # Whether the lock was held when its last block ended. If not, that block reported the loss.
        self.was_held = False

    def keep(self, lock: BaseLock) -> bool:
        """Return whether to keep `lock`, whose last block is ending. Otherwise exit releases it.

        A lost lock is kept too. After an eviction, its key still excludes the next holder.
        """
        if not self.transactions:
            return False
        if _is_released(lock):
            self.leave_transactions(lock)
            return False

        if self.deadline is None:
            self.deadline = time.monotonic() + LIMIT
            _schedule_give_up(lock, self.deadline)

        self.was_held = lock.held
        if self.was_held:
            lock._stop_listening()

        for transaction in self.transactions.copy():
            transaction.by_key.update(dict.fromkeys(_full_keys(lock), lock))
        locks[lock] = self

        # Check these last. Until now, another thread's commit or the timer would have found no lock
        # to release.
        if not self.transactions:
            return locks.pop(lock, None) is None
        is_overdue = time.monotonic() >= self.deadline
        return not (is_overdue and give_up(lock, _OVERDUE))

    def leave_transactions(self, lock: BaseLock) -> set[Transaction]:
        """Remove `lock` from its transactions, and return them."""
        transactions = self.transactions.copy()
        self.transactions.clear()
        for transaction in transactions:
            transaction.forget(lock)
        return transactions


def _warn(lock: BaseLock, event: str) -> None:
    _logger.warning(
        "lock %s %s; this can lose updates, so put atomic() inside the lock",
        _convert.describe(lock._handle.keys),
        event,
    )


def give_up(lock: BaseLock, reason: str, warn: Callable[[BaseLock, str], None] = _warn) -> bool:
    """If `lock` is kept, start its release and log `reason`. Return whether it has done so."""
    keeper = _start_release(lock)
    if keeper is None:
        return False

    transactions = keeper.leave_transactions(lock)
    for transaction in transactions:
        transaction.given_up += 1
    if any(transaction.given_up <= MAX_LOGGED for transaction in transactions):
        warn(lock, f"was released before Django committed, because {reason}")
    return True


def _start_release(lock: BaseLock) -> Keeper | None:
    """If `lock` is kept, start its release and return its keeper."""
    if lock not in locks:
        return None

    release = lock._handle.release()
    try:
        keeper = locks.pop(lock, None)
        if keeper is None:
            return None
        if _is_released(lock):
            keeper.leave_transactions(lock)
            return None
        release.spawn()
    except BaseException:  # A signal handler can raise after the lock has been removed.
        release.spawn()
        raise
    return keeper


def _is_released(lock: BaseLock) -> bool:
    """Return whether the application has released or detached `lock`, or it is the parent's."""
    return not (lock.held or lock.lost_reason)


def _full_keys(lock: BaseLock) -> list[bytes]:
    namespace = lock._core.namespace
    return [namespace + key for key in lock._handle.keys]


# The deadlines of kept locks, in order, for the timer thread of each fork generation.
_Deadlines = SimpleQueue[tuple[float, weakref.ref["BaseLock"]]]
_timers: dict[int, _Deadlines] = {}


def _schedule_give_up(lock: BaseLock, deadline: float) -> None:
    generation = _native.fork_generation()
    unused: _Deadlines = SimpleQueue()
    deadlines = _timers.setdefault(generation, unused)
    deadlines.put((deadline, weakref.ref(lock)))
    if deadlines is not unused:
        return

    # Register this in each process, because a child of `multiprocessing` inherits no such function.
    atexit.register(_give_up_all)
    try:
        # A greenlet would not run while a database driver that cannot yield is waiting for a row.
        _green.original("_thread", "start_new_thread")(_run_timer, (deadlines,))
    except RuntimeError:  # Shutting down, or out of threads. The next kept lock tries again.
        del _timers[generation]
        atexit.unregister(_give_up_all)


def _run_timer(deadlines: _Deadlines) -> None:
    sleep = _green.original("time", "sleep")
    while True:
        deadline, reference = deadlines.get()
        # Most locks have been released and dropped by now, and need no wake-up.
        while reference() is not None and (delay := deadline - time.monotonic()) > 0:
            sleep(delay)
        _give_up_overdue(reference())


def _give_up_overdue(lock: BaseLock | None) -> None:
    if lock is not None:
        give_up(lock, _OVERDUE, _warn_later)


def _warn_later(lock: BaseLock, event: str) -> None:
    """Leave the warning about a released lock to the log's thread or hub.

    A slow handler must not delay the next deadline, and a monkey-patched one must not run on the
    timer's thread.
    """
    with suppress(RuntimeError, OSError):  # The log's thread cannot start.
        _callbacks.log_after(lock._handle.wait_lost(), lambda: _warn(lock, event))


def _give_up_all() -> None:
    for lock in locks.copy():
        give_up(lock, "the process is exiting")
