"""Fenced transactions for psycopg 2 and 3, PyMySQL, mysqlclient and sqlite3."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from . import _sql

if TYPE_CHECKING:
    from . import AsyncLock, Lock

__all__ = ["fenced"]

_C = TypeVar("_C")

_DATABASES = {
    "psycopg": "postgresql",
    "psycopg2": "postgresql",
    "pymysql": "mysql",
    "MySQLdb": "mysql",
    "sqlite3": "sqlite",
}
_ER_CANT_CHANGE_TX_CHARACTERISTICS = 1568
_PQTRANS_IDLE = 0


def fenced(connection: _C, lock: "Lock | AsyncLock") -> AbstractContextManager[_C]:
    """Run a `with` block in a transaction, unless a later holder has claimed the lock's key.

        with client.lock("invoice:42") as lock, fenced(db, lock):
            db.execute("UPDATE invoices SET paid = true WHERE id = 42")

    The transaction commits when the block ends and rolls back if it raises, also in autocommit
    mode. Do not commit or roll back inside the block, because later statements would not be fenced.
    PostgreSQL and MySQL close the connection if the transaction is idle for longer than the lease.
    See docs/fencing.md, which also has the table to create.

    Raises:
        StaleToken: A later holder has claimed a key. Nothing was committed.
        ValueError: The lock is shared, a permit, released or detached, or the connection is in a
            transaction. An sqlite3 connection with `autocommit=False` always is.
        TypeError: The connection belongs to another driver, or is asynchronous.
        Error: The table `fairlock_fence` is missing.
    """
    # `async with` would fail before a generator could check the connection.
    return _fenced(connection, _database(connection), lock)


@contextmanager
def _fenced(connection: _C, database: str, lock: "Lock | AsyncLock") -> Iterator[_C]:
    statements = _sql.Statements(lock, database)
    execute = _sql.cursor_executor(connection, "?" if database == "sqlite" else "%s")
    if _in_transaction(connection, statements.dialect, execute):
        raise _sql.open_transaction_error()
    with _transaction(connection, statements, execute):
        statements.claim(execute)
    with _transaction(connection, statements, execute):
        statements.check(execute)
        yield connection
        statements.check(execute)


def _database(connection: object) -> str:
    for cls in type(connection).__mro__:
        driver = cls.__module__.partition(".")[0]
        if driver in _DATABASES and cls.__name__.lower() == "connection":
            return _DATABASES[driver]
    raise _sql.connection_error(f"a blocking connection of {', '.join(_DATABASES)}", connection)


def _in_transaction(connection: Any, dialect: _sql.Dialect, execute: _sql.Execute) -> bool:
    if dialect is _sql.SQLITE:
        return bool(connection.in_transaction)
    if dialect is _sql.POSTGRESQL:
        return not connection.closed and connection.info.transaction_status != _PQTRANS_IDLE
    # Neither driver tracks a transaction that has only read, so ask the server.
    try:
        execute("SET TRANSACTION READ WRITE", ())
    except connection.Error as error:
        if error.args[:1] == (_ER_CANT_CHANGE_TX_CHARACTERISTICS,):
            return True
        raise
    return False


@contextmanager
def _transaction(
    connection: Any, statements: _sql.Statements, execute: _sql.Execute
) -> Iterator[None]:
    def end(statement: str) -> None:
        if not is_sqlite:
            getattr(connection, statement)()
        elif connection.in_transaction:  # With `autocommit=True`, sqlite3 ignores the methods.
            execute(statement, ())

    def set_autocommit(value: bool) -> None:
        if is_mysql:
            connection.autocommit(value)
        else:
            connection.autocommit = value

    # A BEGIN statement would ignore psycopg's isolation level, and let MySQL return to autocommit
    # after a deadlock.
    is_sqlite, is_mysql = statements.dialect is _sql.SQLITE, statements.dialect is _sql.MYSQL
    autocommit = not is_sqlite and (
        connection.get_autocommit() if is_mysql else connection.autocommit
    )
    try:
        if autocommit:
            set_autocommit(False)
        if is_sqlite:
            execute("BEGIN", ())
        statements.limit(execute)
        yield
        end("commit")
    except BaseException:
        # If the rollback fails, restoring autocommit would make MySQL commit.
        restore, autocommit = autocommit, False
        with suppress(connection.Error):
            end("rollback")
            autocommit = restore
        raise
    finally:
        # A broken connection must not hide the outcome of the transaction.
        with suppress(connection.Error):
            statements.reset(execute)
            if autocommit:
                set_autocommit(True)
