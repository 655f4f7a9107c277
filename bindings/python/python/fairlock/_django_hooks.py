"""Reports the writes of Django's transactions, and their ends, to `_kept`.

Django has no hook for a rollback, and its `execute_wrappers` belong to one thread's connection. So
`install` wraps public methods of the classes from which all backends inherit.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, cast

from . import _native
from ._base import BaseLock
from ._kept import Transaction
from ._scope import enclosing_blocks, has_enclosing_block

# Django imports this module for its first connection, so without it there can be no transaction.
BACKEND_MODULE = "django.db.backends.base.base"

# Skips comments and parentheses. The quantifiers are possessive, so matching takes linear time.
_FIRST_WORD = re.compile(r"(?:[\s(]|/\*.*?\*/|(?:--|#)[^\n]*+)*+(\w+)", re.DOTALL)
# The first words of the statements that change no data. Any other statement counts as a write.
_READS = frozenset(
    "select values table show explain describe pragma set declare fetch close "
    "begin savepoint release rollback".split()
)
# Finds a write in a `WITH` query, or after a semicolon.
_WRITE = re.compile(r"\b(?:insert|(?<!for )update|delete|merge)\b", re.IGNORECASE)

# The transactions in which the code of this context has written under a lock. asgiref copies this
# from the thread of `sync_to_async` back to the task that awaits it.
_context_transactions = ContextVar[tuple[Transaction, ...]]("fairlock.transactions", default=())

_is_installed = False


def install() -> None:
    """Start watching Django's connections. Call this as a block begins, if Django is imported.

    Threads that race may wrap a method twice, which is harmless.
    """
    global _is_installed
    if _is_installed:
        return
    from django.db.backends import utils  # type: ignore[import-untyped, unused-ignore]
    from django.db.backends.base import base  # type: ignore[import-untyped, unused-ignore]

    cursor = utils.CursorWrapper
    cursor.execute = _watch_execute(cursor.execute)
    cursor.executemany = _watch_write(cursor.executemany)
    cursor.callproc = _watch_write(cursor.callproc)

    connection = base.BaseDatabaseWrapper
    connection.commit = _watch_end(connection.commit, is_commit=True)
    connection.rollback = _watch_end(connection.rollback, is_commit=False)
    connection.close = _watch_close(connection.close)
    _is_installed = True


def connections() -> list[Any]:
    """Return the connections that this thread or greenlet has used. This creates none."""
    try:
        return list(sys.modules["django.db"].connections.all(initialized_only=True))
    except Exception:  # Django has no settings.
        return []


def own_transactions() -> set[Transaction]:
    """Return the caller's open transactions that have written under a lock."""
    found = {_transaction_of(connection) for connection in connections()}
    # A task's queries run on another thread. A thread has its own connections, so it must ignore a
    # context that it has inherited.
    if _native.current_task() is not None:
        found.update(_context_transactions.get())
    return {transaction for transaction in found if transaction is not None}


@contextmanager
def fencing(connection: Any, lock: BaseLock) -> Iterator[None]:
    """Ignore the writes under `lock`. The fence makes its next holder wait for the commit."""
    outer = getattr(connection, "_fairlock_fenced", None)
    connection._fairlock_fenced = lock
    try:
        yield
    finally:
        connection._fairlock_fenced = outer


def _watch_execute(execute: Callable[..., Any]) -> Callable[..., Any]:
    # Every query of the process runs this. It avoids `*args`, and does the cheap tests first.
    @wraps(execute)
    def watched(self: Any, sql: object, params: object = None) -> Any:
        if not self.db.autocommit and has_enclosing_block() and _may_write(sql):
            _record_write(self.db)
        return execute(self, sql, params)

    return watched


def _watch_write(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a cursor's method of which each call counts as a write."""

    @wraps(method)
    def watched(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not self.db.autocommit and has_enclosing_block():
            _record_write(self.db)
        return method(self, *args, **kwargs)

    return watched


def _watch_end(end: Callable[[Any], None], *, is_commit: bool) -> Callable[[Any], None]:
    @wraps(end)
    def watched(self: Any) -> None:
        # If this raises, the transaction can still be open. `atomic()` then rolls back or closes.
        end(self)
        _end_transaction(self, has_committed=is_commit)

    return watched


def _watch_close(close: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(close)
    def watched(self: Any) -> None:
        try:
            close(self)
        finally:
            if self.connection is None or self.closed_in_transaction:
                _end_transaction(self, has_committed=False)

    return watched


def _may_write(sql: object) -> bool:
    # Only the driver can render its own objects, such as psycopg's `Composed`.
    if not isinstance(sql, str):
        return True

    match = _FIRST_WORD.match(sql)
    first_word = match[1].lower() if match else ""
    if first_word == "with":
        return _WRITE.search(sql) is not None
    if first_word not in _READS:
        return True

    _first, _semicolon, later_statements = sql.partition(";")
    return _WRITE.search(later_statements) is not None


def _record_write(connection: Any) -> None:
    """Record a write in the open transaction of `connection`, for the locks that enclose it."""
    # `TestCase` wraps each test in a transaction that never commits.
    if any(block._from_testcase for block in connection.atomic_blocks):
        return

    fenced = getattr(connection, "_fairlock_fenced", None)
    for block in enclosing_blocks():
        lock = cast(BaseLock | None, block.lock)
        if lock is None or lock is fenced:
            continue
        # Permits and shared locks protect no update.
        if lock._limit is None and not lock._shared:
            _begin_transaction(connection).record_write(lock)


def _transaction_of(connection: Any) -> Transaction | None:
    return getattr(connection, "_fairlock_transaction", None)


def _begin_transaction(connection: Any) -> Transaction:
    """Return the record of the connection's open transaction, and create it if necessary."""
    transaction = _transaction_of(connection)
    if transaction is None:
        transaction = Transaction()
        connection._fairlock_transaction = transaction

    known = _context_transactions.get()
    if transaction not in known:
        still_open = [other for other in known if other.locks]
        _context_transactions.set((*still_open, transaction))
    return transaction


def _end_transaction(connection: Any, *, has_committed: bool) -> None:
    transaction = _transaction_of(connection)
    if transaction is not None:
        connection._fairlock_transaction = None
        transaction.end(has_committed=has_committed)
