"""Identifies the thread, greenlet and task that acquires a lock, and releases locks at exit."""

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


class Owner:
    """The state of one thread or greenlet."""

    def __init__(self) -> None:
        self.id = next(_ids)
        # The open `with` blocks that began here, each with its `current_task()`.
        self.blocks: dict[_native.ScopeEntry, int] = {}


_local = _Local()
_ids = itertools.count()
_threads: WeakValueDictionary[int, Any] = WeakValueDictionary()


def current() -> Owner:
    """Return the state of the running greenlet or thread."""
    thread: Any = _green.current_greenlet() or _local.thread
    try:
        owner: Owner = thread._fairlock_owner
    except AttributeError:
        owner = thread._fairlock_owner = Owner()
        _threads[owner.id] = thread
    return owner


@atexit.register
def _at_exit() -> None:
    # A daemon thread may still be in its critical section, so its locks are left to expire.
    threads = [reference() for reference in _threads.valuerefs()]
    running = {each._fairlock_owner.id for each in threads if each is not None and not each.dead}
    _native.release_all_except(running - {current().id})
    _callbacks.stop_logging()


def check_interrupts() -> None:
    """Let the interpreter raise an asynchronous exception. `src/blocking.rs` calls this."""
