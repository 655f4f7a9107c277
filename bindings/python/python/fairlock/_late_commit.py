"""Finds the `with` blocks whose transactions commit after the release, for `fairlock.sqlalchemy`.

`watch` registers a lock when its block begins. For each statement, a `Transaction` remembers the
registered locks around it. At the commit, it warns about those that have been released since,
unless the transaction is fenced or has written nothing.
"""

import logging
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from . import _convert
from ._atomic import MAX_PLACES, find_place
from ._base import BaseLock
from ._scope import enclosing_blocks

_Place = tuple[str, int]  # A file and a line.


@dataclass
class _Block:
    place: _Place
    # Whether a transaction that ran statements in the block has committed a write.
    has_committed: bool = False


# `fairlock.sqlalchemy.warn_on_late_commit` sets this.
is_enabled = False
_blocks: WeakKeyDictionary[BaseLock, _Block] = WeakKeyDictionary()
_warned: set[_Place] = set()


def watch(lock: BaseLock, decorated: object) -> None:
    """Register `lock` and the place of its block. Call it as the block begins, if `is_enabled`."""
    # Permits and shared locks protect no update.
    is_permit = lock._limit is not None
    if is_permit or lock._shared:
        return
    # A reentered lock ends with its outermost block.
    if lock in _blocks:
        return

    _module, file, line = find_place(decorated)
    _blocks[lock] = _Block(place=(file, line))


class Transaction:
    """The blocks in which a database transaction has run statements."""

    def __init__(self) -> None:
        self.is_fenced = False
        self._has_written = False
        # A loop can take any number of locks, so only the first lock of each place is kept.
        self._locks: dict[_Place, BaseLock] = {}

    def record_statement(self, writes: bool) -> None:
        """Remember the locks of the blocks that enclose a statement."""
        self._has_written |= writes

        for entry in reversed(list(enclosing_blocks())):
            lock = entry.lock
            block = None if lock is None else _blocks.get(lock)
            if block is None:
                continue

            # After a commit, merely reading an expired attribute begins another transaction. To
            # avoid a false warning, only writes count once the block has committed.
            if lock.held and (writes or not block.has_committed):
                self._locks.setdefault(block.place, lock)

    def record_commit(self) -> None:
        """Mark the remembered blocks as committed, and warn about locks that were released.

        A transaction without writes is ignored, and a fenced transaction causes no warning.
        """
        if not self._has_written:
            return

        for place, lock in self._locks.items():
            _blocks[lock].has_committed = True
            if self.is_fenced:
                continue

            is_released = not (lock.held or lock.lost_reason)
            if is_released:
                _warn(lock, place)


def _warn(lock: BaseLock, place: _Place) -> None:
    if place in _warned or len(_warned) >= MAX_PLACES:
        return
    _warned.add(place)

    # Log instead of using `warnings`, whose filters could raise an exception and fail the commit.
    logging.getLogger("fairlock").warning(
        "lock %s (%s:%d) was released before SQLAlchemy committed, which can lose updates; "
        "commit inside the lock, or use fairlock.sqlalchemy.fenced",
        _convert.describe(lock._handle.keys),
        *place,
    )
