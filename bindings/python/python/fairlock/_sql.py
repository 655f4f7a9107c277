"""The statements of a fenced transaction, copied from "The SQL" in docs/fencing.md."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from . import _convert
from ._base import BaseLock
from ._errors import Error, StaleToken

# Runs a statement with `?` placeholders, and returns whether it produced a row.
Execute = Callable[[str, Sequence[object]], bool]

_MAX_IDLE_SECONDS = 24 * 60 * 60


class Dialect(NamedTuple):
    table: str
    claim: str
    check: str = "SELECT token FROM fairlock_fence WHERE name = ? AND token = ? FOR UPDATE"
    limit: str | None = None
    reset: str | None = None


POSTGRESQL = Dialect(
    table="CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL)",
    limit="""
        SELECT set_config('tcp_user_timeout',
            set_config('idle_in_transaction_session_timeout', ?, true), true)
    """,
    claim="""
        INSERT INTO fairlock_fence (name, token) VALUES (?, ?) ON CONFLICT (name)
        DO UPDATE SET token = excluded.token WHERE fairlock_fence.token < excluded.token
    """,
)
MYSQL = Dialect(
    table="""
        CREATE TABLE fairlock_fence (name varbinary(512) PRIMARY KEY, token bigint NOT NULL)
        ENGINE = InnoDB
    """,
    limit="SET @fairlock_wait_timeout = @@SESSION.wait_timeout, SESSION wait_timeout = ?",
    reset="SET SESSION wait_timeout = @fairlock_wait_timeout",
    claim="""
        INSERT INTO fairlock_fence (name, token) VALUES (?, ?)
        ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))
    """,
)
SQLITE = Dialect(
    table="CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)",
    claim=POSTGRESQL.claim,
    check="UPDATE fairlock_fence SET token = token WHERE name = ? AND token = ? RETURNING token",
)
_DIALECTS = {"postgresql": POSTGRESQL, "mysql": MYSQL, "mariadb": MYSQL, "sqlite": SQLITE}


class Statements:
    """The statements for one lock on one database. The caller provides the transactions."""

    def __init__(self, lock: BaseLock, database: str) -> None:
        if not isinstance(lock, BaseLock):
            raise TypeError(f"lock must be a Lock or an AsyncLock, got {type(lock).__name__}")
        if database not in _DIALECTS:
            raise ValueError(f"fenced() supports {', '.join(_DIALECTS)}, got {database!r}")
        self.dialect = _DIALECTS[database]
        self._keys = lock._handle.keys
        self._rows = lock._handle.fence_rows()
        self._idle_seconds = min(math.ceil(lock.lease), _MAX_IDLE_SECONDS)
        self._reset: str | None = None

    def limit(self, execute: Execute) -> None:
        if self.dialect.limit:
            seconds = self._idle_seconds
            execute(self.dialect.limit, [f"{seconds}s" if self.dialect is POSTGRESQL else seconds])
            self._reset = self.dialect.reset

    def reset(self, execute: Execute) -> None:
        """Undo `limit` if it outlasts the transaction. Idempotent."""
        statement, self._reset = self._reset, None
        if statement:
            execute(statement, ())

    def claim(self, execute: Execute) -> None:
        try:
            for row in self._rows:
                execute(self.dialect.claim, row)
        except Exception as error:
            if not _is_missing_table(error):
                raise
            table = " ".join(self.dialect.table.split())
            raise Error(f"table fairlock_fence is missing; create it with: {table}") from error

    def check(self, execute: Execute) -> None:
        """Call this before the block, and again after it in case it has swallowed an error.

        After an error, PostgreSQL would turn the commit into a rollback. After a deadlock, MySQL
        has unlocked the rows and begun another transaction.
        """
        for key, (name, token) in zip(self._keys, self._rows, strict=True):
            if not execute(self.dialect.check, (name, token)):
                error = StaleToken(
                    f"stale fencing token {token}: "
                    f"a later holder has claimed {_convert.describe(name)}"
                )
                error.key, error.key_bytes = _convert.decode(key), key
                raise error


def cursor_executor(connection: Any, placeholder: str) -> Execute:
    def execute(statement: str, parameters: Sequence[object]) -> bool:
        cursor = connection.cursor()
        try:
            cursor.execute(statement.replace("?", placeholder), parameters)
            return bool(cursor.description and cursor.fetchall())
        finally:
            cursor.close()

    return execute


def connection_error(expected: str, connection: object) -> TypeError:
    return TypeError(
        f"expected {expected}, got {type(connection)}; with an asyncio driver, connect through "
        "SQLAlchemy's create_async_engine() and use `async with fairlock.sqlalchemy.fenced(...)`, "
        'or run "The SQL" in docs/fencing.md yourself'
    )


def open_transaction_error(remedy: str = "commit or roll back first") -> ValueError:
    return ValueError(f"fenced() cannot run inside an open transaction; {remedy}")


def _is_missing_table(error: BaseException) -> bool:
    # Django and SQLAlchemy wrap the driver's error.
    return any(
        "42P01" in (getattr(cause, "sqlstate", None), getattr(cause, "pgcode", None))
        or cause.args[:1] in ((1146,), ("no such table: fairlock_fence",))
        for cause in (error, error.__cause__ or error)
    )
