"""Warns once for each place where a lock's use ends before a Django transaction commits."""

import sys
import warnings
from types import FunctionType

from . import _convert, _django_hooks
from ._base import BaseLock

# A place is the file and line at which the application uses a lock. Generated code can have any
# number of places, so the warnings stop after this many.
MAX_PLACES = 100
_warned: set[tuple[str, int]] = set()

_RELEASE_PROBLEM = (
    "is released before Django commits the enclosing transaction, which can lose updates"
)
_BLOCK_PROBLEM = (
    f"{_RELEASE_PROBLEM}, unless its block writes and the key is kept until the commit, which "
    "delays other holders"
)


def begin_block(lock: BaseLock, decorated: object = None) -> None:
    """If Django is imported, watch its writes, and warn about a transaction around a new block.

    `decorated` is the application's function if the lock belongs to a decorator.
    """
    if _django_hooks.BACKEND_MODULE in sys.modules:
        _django_hooks.install()
        _warn_in_transaction(lock, decorated, _BLOCK_PROBLEM)


def warn_about_release(lock: BaseLock) -> None:
    """Warn if the application releases `lock` inside a Django transaction."""
    if _django_hooks.BACKEND_MODULE in sys.modules:
        _warn_in_transaction(lock, None, _RELEASE_PROBLEM)


def _warn_in_transaction(lock: BaseLock, decorated: object, problem: str) -> None:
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
        f"lock {_convert.describe(lock._handle.keys)} {problem}; put atomic() inside the lock, "
        "and exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests"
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
    connections = _django_hooks.connections()
    return any(not block._from_testcase for db in connections for block in db.atomic_blocks)
