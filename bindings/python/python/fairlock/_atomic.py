"""Warns once if a lock ends before a Django transaction commits."""

import sys
import warnings

from . import _convert
from ._base import BaseLock

_has_warned = False


def warn_in_transaction(lock: BaseLock) -> None:
    """Call this where a lock is released, or where the block that will release it begins."""
    global _has_warned
    # Django loads this module with its first connection. A permit protects no data.
    if "django.db.backends.base.base" not in sys.modules or _has_warned or lock._limit:
        return
    if _in_atomic_block():
        _has_warned = True
        warnings.warn(
            f"lock {_convert.describe(lock._handle.keys)} is released before Django commits the "
            "enclosing transaction, which can lose updates; put atomic() inside the lock, and "
            "exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests",
            RuntimeWarning,
            stacklevel=3,
        )


def _in_atomic_block() -> bool:
    try:
        connections = sys.modules["django.db"].connections.all(initialized_only=True)
        return any(not block._from_testcase for db in connections for block in db.atomic_blocks)
    except Exception:  # Django has no settings, or is older than 4.1.
        return False
