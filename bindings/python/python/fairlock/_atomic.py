"""Warns once for each place where a lock ends before a Django transaction commits."""

import sys
import warnings
from types import FunctionType

from . import _convert
from ._base import BaseLock

# A place is the file and line at which the application uses a lock. Generated code can have any
# number of places, so the warnings stop after this many.
MAX_PLACES = 100
_warned: set[tuple[str, int]] = set()


def warn_in_transaction(lock: BaseLock, decorated: object = None) -> None:
    """Warn if the caller is inside a Django transaction, which would commit after the release.

    Call this where a lock is released, or where the block that will release it begins. `decorated`
    is the application's function if the lock belongs to a decorator.
    """
    # Django imports this backend module for its first connection, so without the module there can
    # be no transaction.
    if "django.db.backends.base.base" not in sys.modules:
        return
    # Permits of a semaphore are held concurrently, so they protect no data.
    is_permit = lock._limit is not None
    if is_permit or not _in_atomic_block():
        return

    module, file, line = find_place(decorated)
    # Deduplicate by place. Python's own filter compares the text, which differs for every key.
    if (file, line) in _warned or len(_warned) >= MAX_PLACES:
        return
    _warned.add((file, line))

    message = (
        f"lock {_convert.describe(lock._handle.keys)} is released before Django commits the "
        "enclosing transaction, which can lose updates; put atomic() inside the lock, and "
        "exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests"
    )
    warnings.warn_explicit(message, RuntimeWarning, file, line, module)


def find_place(decorated: object) -> tuple[str, str, int]:
    """Return the module, file and line at which the application uses the lock."""
    # A decorated function is not on the stack yet, and its caller is no help, because Django calls
    # all views from one line. Use the function's definition.
    if isinstance(decorated, FunctionType):
        code = decorated.__code__
        return str(decorated.__module__), code.co_filename, code.co_firstlineno

    # Otherwise use the innermost frame outside this package and `contextlib`.
    frame = sys._getframe(1)
    while True:
        module = str(frame.f_globals.get("__name__"))
        if frame.f_back is None or not module.startswith(("fairlock.", "contextlib")):
            return module, frame.f_code.co_filename, frame.f_lineno
        frame = frame.f_back


def _in_atomic_block() -> bool:
    """Return whether a connection is inside `atomic()`, not counting the block of a `TestCase`.

    Django's `TestCase` wraps each test in `atomic()`, and marks that block with `_from_testcase`.
    """
    try:
        connections = sys.modules["django.db"].connections.all(initialized_only=True)
        return any(not block._from_testcase for db in connections for block in db.atomic_blocks)
    except Exception:  # Django has no settings.
        return False
