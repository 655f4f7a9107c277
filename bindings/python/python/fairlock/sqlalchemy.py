"""Fenced transactions for SQLAlchemy 2.0.43 or later, both blocking and asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, overload

from sqlalchemy import Connection, event, text
from sqlalchemy.orm import Session, scoped_session

from . import _sql

if TYPE_CHECKING:
    # This module needs greenlet, which blocking applications may lack.
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

    from . import AsyncLock, Lock

__all__ = ["fenced"]

_B = TypeVar("_B", bound="Session | scoped_session[Any] | Connection")
_A = TypeVar("_A", bound="AsyncSession | AsyncConnection")


@overload
def fenced(db: _B, lock: Lock | AsyncLock) -> AbstractContextManager[_B, None]: ...
@overload
def fenced(db: _A, lock: Lock | AsyncLock) -> AbstractAsyncContextManager[_A, None]: ...
def fenced(db: Any, lock: Lock | AsyncLock) -> Any:
    """Like `db.begin()`, unless a later holder has claimed the lock's key.

        with client.lock("invoice:42") as lock, fenced(session, lock):
            session.get_one(Invoice, 42).total += 10

    `db` is a `Session`, a `scoped_session` or a `Connection`. Use `async with` for an
    `AsyncSession` or an `AsyncConnection`. A session's objects are expired before the block, so
    that it reads them again. Only the session's default bind is fenced. If a task is cancelled
    during the commit, the commit may still succeed, and the next holder waits for it.

    aiomysql 0.3 cannot bind bytes with PyMySQL 1.2, so use PyMySQL 1.1 with it, or asyncmy.

    See `fairlock.dbapi.fenced` and docs/fencing.md.

    Raises:
        StaleToken: A later holder has claimed a key. Nothing was committed.
        ValueError: The lock is shared, a permit, released or detached, or `db` is in a transaction.
            Any query begins one, so call `commit()` or `rollback()` before you acquire the lock.
        Error: The table `fairlock_fence` is missing.
    """
    if isinstance(db, Session | scoped_session | Connection):
        return _fenced(db, lock)
    if hasattr(db, "run_sync"):
        return _fenced_async(db, lock)
    raise _sql.connection_error("a session or a connection of SQLAlchemy", db)


@contextmanager
def _fenced(given: Any, lock: Lock | AsyncLock) -> Iterator[Any]:
    db: Session | Connection = given() if isinstance(given, scoped_session) else given
    bind = db.get_bind() if isinstance(db, Session) else db
    statements = _sql.Statements(lock, bind.dialect.name)
    # A session would join the transaction of its connection, and not commit it.
    if db.in_transaction() or (isinstance(bind, Connection) and bind.in_transaction()):
        raise _sql.open_transaction_error(
            "commit or roll back first, also after reading an attribute that a commit has expired"
        )
    with _transaction(db, statements) as connection:
        statements.claim(partial(_execute, connection))
    with _transaction(db, statements) as connection:
        execute = partial(_execute, connection)
        statements.check(execute)
        if isinstance(db, Session):
            db.expire_all()
        yield given
        if db.in_transaction():
            if isinstance(db, Session):
                db.connection()  # Raises if the block has swallowed a failed flush.
            statements.check(execute)


@asynccontextmanager
async def _fenced_async(db: Any, lock: Lock | AsyncLock) -> AsyncIterator[Any]:
    blocking = ExitStack()
    async with AsyncExitStack() as stack:
        await db.run_sync(lambda sync: blocking.enter_context(_fenced(sync, lock)))
        stack.push_async_exit(lambda *error: db.run_sync(lambda _: blocking.__exit__(*error)))
        yield db


@contextmanager
def _transaction(db: Session | Connection, statements: _sql.Statements) -> Iterator[Connection]:
    with ExitStack() as listeners, db.begin():
        connection = db.connection() if isinstance(db, Session) else db
        execute = partial(_execute, connection)
        is_manual = _needs_begin(connection)
        is_mysql = statements.dialect is _sql.MYSQL

        def end(statement: str, _: Connection) -> None:
            if connection.invalidated:
                return
            try:
                statements.reset(execute)
                if is_manual:
                    execute(statement, ())
                    if is_mysql:
                        execute("SET autocommit = 1", ())
            except BaseException:
                connection.invalidate()  # The transaction may still be open.
                raise

        if is_manual:
            # After BEGIN, a deadlock would return MySQL to autocommit.
            execute("SET autocommit = 0" if is_mysql else "BEGIN", ())
        # A session returns its connection to the pool as it commits, so this is the last chance.
        for name in "commit", "rollback":
            listener = partial(end, name)
            event.listen(connection, name, listener)
            listeners.callback(event.remove, connection, name, listener)
        statements.limit(execute)
        yield connection


def _needs_begin(connection: Connection) -> bool:
    """Whether the driver leaves BEGIN and COMMIT to its caller, as in autocommit mode."""
    pooled: Any = connection.connection
    if connection.dialect.name == "sqlite":
        driver = pooled.driver_connection
        if driver.in_transaction:  # Applications often send BEGIN from an event listener.
            return False
        if getattr(driver, "autocommit", None) is True:  # SQLAlchemy overlooks this attribute.
            return True
    return connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)


def _execute(connection: Connection, statement: str, parameters: Sequence[object]) -> bool:
    named = {f"p{index}": value for index, value in enumerate(parameters)}
    for name in named:
        statement = statement.replace("?", f":{name}", 1)
    result = connection.execute(text(statement), named)
    return result.returns_rows and bool(result.all())
