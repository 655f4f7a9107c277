"""The steps of a process's exit that need Python. `src/exit.rs` stops the clients.

A child of `multiprocessing` that was started with `fork` or `forkserver` discards the `atexit`
functions that it inherits, and ends with `os._exit`. Its finalizers run the same steps instead.
"""

import os
import sys
from collections.abc import Callable

from . import _native


def check_stderr() -> None:
    """Suppress the warnings of the exit if descriptor 2 was closed, and may now be a data file."""
    if os.name != "posix":
        return

    try:
        # Unlike a standard stream, a file or a socket that Python has opened is not inheritable.
        has_stderr = sys.__stderr__ is not None and os.get_inheritable(2)
    except OSError:
        has_stderr = False

    if not has_stderr:
        _native.forget_stderr()


def register_in_child(stop_logging: Callable[[], None]) -> None:
    """If this process is a child that skips the ordinary exit, stop its logging and its clients."""
    # `multiprocessing` is slow to import, and its children have imported this module.
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing.util import register_after_fork

    _add_finalizers(stop_logging)
    # A child can use a client while it imports the main module. It then clears its finalizers.
    register_after_fork(stop_logging, _add_finalizers)


def _add_finalizers(stop_logging: Callable[[], None]) -> None:
    from multiprocessing import get_start_method, parent_process
    from multiprocessing.util import Finalize

    is_child = parent_process() is not None
    if not is_child or get_start_method(allow_none=True) not in ("fork", "forkserver"):
        return

    # Finalizers run after the child's own `atexit` functions, highest priority first. A log handler
    # may need a queue that another finalizer closes, and any finalizer may release a lock.
    Finalize(None, stop_logging, exitpriority=sys.maxsize)
    Finalize(None, _native.stop_clients, exitpriority=-sys.maxsize)
