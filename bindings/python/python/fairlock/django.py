"""Fenced transactions for Django.

With or without this module, a block that writes in a transaction that outlasts it keeps its key
until that transaction ends, for at most 5 seconds. See "Django" in docs/recipes.md.

The client also warns about a lock inside a transaction. The warning appears once for each line that
locks, and at most 100 times. Callers of a utility that locks share its line, and so do class-based
views that decorate `dispatch` or `as_view()`. If a warning points to a utility, check all of its
callers.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from django import db  # type: ignore[import-untyped, unused-ignore]
from django.db import transaction  # type: ignore[import-untyped, unused-ignore]

from . import _django_hooks, _sql
from ._lock import Lock
lazy from ._async_lock import AsyncLock

__all__ = ["fenced"]

_REMEDY = (
    "call it in autocommit mode outside atomic(), "
    "and exempt the view from ATOMIC_REQUESTS with @transaction.non_atomic_requests"
)


class _Connection(Protocol):
    alias: str


@contextmanager
def fenced(using: str | _Connection, lock: Lock | AsyncLock) -> Iterator[None]:
    """Like `transaction.atomic(durable=True)`, unless a later holder has claimed the lock's key.

        with client.lock("invoice:42") as lock, fenced("default", lock):
            invoice = Invoice.objects.using("default").get(id=42)
            invoice.total += 10
            invoice.save()

    `using` is a database alias or a connection. Only that connection is fenced, so **name it in
    each read** if a router sends reads to a replica. Django does not refresh model instances or
    evaluated querysets, so **load them under the lock**, in this block or an earlier one. In an
    async view, put the block in a function and call that with `sync_to_async`. If the block leaves
    the transaction marked for rollback, it raises instead of rolling back silently.

    It raises the errors of `fairlock.dbapi.fenced`, including `ValueError` if a transaction is
    open, as under `ATOMIC_REQUESTS`. The transaction of a `TestCase` is allowed.
    """
    alias = getattr(using, "alias", using)
    if not isinstance(alias, str):
        raise _sql.connection_error("a database alias or a connection of Django", using)
    connection = db.connections[alias]

    statements = _sql.Statements(lock, connection.vendor)
    # A transaction can be open because autocommit is off, or because of `atomic()`. The block in
    # which `TestCase` wraps each test has `_from_testcase` set, and is allowed.
    is_manual = not connection.in_atomic_block and not connection.get_autocommit()
    is_atomic = any(not block._from_testcase for block in connection.atomic_blocks)
    if is_manual or is_atomic:
        raise _sql.open_transaction_error(_REMEDY)

    def execute(statement: str) -> None:
        with _sql.disabled(connection.connection, "prepare_threshold"):
            _sql.execute(connection, statement)

    def reset() -> None:
        with suppress(db.Error):  # A broken connection must not hide the outcome.
            statements.reset(execute)

    statements.once(alias, lambda: statements.claim(execute))
    try:
        with (
            transaction.atomic(alias, durable=True),
            _django_hooks.fencing(connection, lock),
            statements.checked(execute),
        ):
            if statements.needs_reset:
                # Register this first, so that the block's own callbacks see a reset connection.
                connection.on_commit(reset)
            yield
            connection.validate_no_broken_transaction()
    finally:
        reset()
