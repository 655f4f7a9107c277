"""Fenced transactions for Django."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Protocol

from django import db  # type: ignore[import-untyped, unused-ignore]
from django.db import transaction  # type: ignore[import-untyped, unused-ignore]

from . import _sql

if TYPE_CHECKING:
    from . import AsyncLock, Lock

__all__ = ["fenced"]

_REMEDY = (
    "call it in autocommit mode outside atomic(), "
    "and exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests"
)


class _Connection(Protocol):
    alias: str


@contextmanager
def fenced(using: str | _Connection, lock: "Lock | AsyncLock") -> Iterator[None]:
    """Like `transaction.atomic(durable=True)`, unless a later holder has claimed the lock's key.

        with client.lock("invoice:42") as lock, fenced("default", lock):
            invoice = Invoice.objects.get(id=42)
            invoice.total += 10
            invoice.save()

    `using` is a database alias or a connection. Django does not refresh model instances or
    evaluated querysets, so **load them under the lock**, in this block or an earlier one. In an
    async view, put the block in a function and call that with `sync_to_async`. If the block leaves
    the transaction marked for rollback, it raises instead of rolling back silently.

    See `fairlock.dbapi.fenced` and docs/fencing.md.

    Raises:
        StaleToken: A later holder has claimed a key. Nothing was committed.
        ValueError: The lock is shared, a permit, released or detached, or a transaction is open,
            as under `ATOMIC_REQUESTS`. The transaction of a `TestCase` is allowed.
        Error: The table `fairlock_fence` is missing.
    """
    connection = db.connections[using if isinstance(using, str) else using.alias]
    statements = _sql.Statements(lock, connection.vendor)
    execute = _sql.cursor_executor(connection, "%s")
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise _sql.open_transaction_error(_REMEDY)
    with _transaction(connection, statements, execute):
        statements.claim(execute)
    with _transaction(connection, statements, execute):
        statements.check(execute)
        yield
        connection.validate_no_broken_transaction()
        statements.check(execute)


@contextmanager
def _transaction(
    connection: Any, statements: _sql.Statements, execute: _sql.Execute
) -> Iterator[None]:
    def reset() -> None:
        with suppress(db.Error):  # A broken connection must not hide the outcome.
            statements.reset(execute)

    with ExitStack() as stack:
        stack.callback(reset)
        try:
            stack.enter_context(transaction.atomic(connection.alias, durable=True))
        except RuntimeError as error:
            raise _sql.open_transaction_error(_REMEDY) from error
        statements.limit(execute)
        if statements.dialect.reset:
            connection.on_commit(reset)  # Precedes the block's callbacks, which may call `fenced`.
        yield
