"""Identifies the thread or greenlet that acquires a lock, and releases locks at exit."""

import atexit
import itertools
import threading
from typing import Any
from weakref import WeakValueDictionary

from . import _callbacks, _green, _native


class _Thread:
    """Lives as long as its thread. Unlike thread ids, owner ids are never reused."""

    # Mirrors `greenlet.dead`. The object of a finished thread is collected instead.
    dead = False


class _Local(threading.local):
    def __init__(self) -> None:
        self.thread = _Thread()


_local = _Local()
_ids = itertools.count()
_owners: WeakValueDictionary[int, Any] = WeakValueDictionary()


def current() -> int:
    """Return the id of the running greenlet or thread."""
    owner: Any = _green.current_greenlet() or _local.thread
    try:
        owner_id: int = owner._fairlock_id
    except AttributeError:
        owner_id = owner._fairlock_id = next(_ids)
        _owners[owner_id] = owner
    return owner_id


@atexit.register
def _at_exit() -> None:
    # A daemon thread may still be in its critical section, so its locks are left to expire.
    owners = [reference() for reference in _owners.valuerefs()]
    running = {owner._fairlock_id for owner in owners if owner is not None and not owner.dead}
    _native.release_all_except(running - {current()})
    _callbacks.stop_logging()
