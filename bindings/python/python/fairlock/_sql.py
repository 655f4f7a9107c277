"""Runs the core's SQL for the `fenced` helpers, which provide the transactions."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from ._base import BaseLock
from ._errors import Error, StaleToken

Execute = Callable[[str], None]

# The rows of each enclosing block. A block empties its set as it ends, because a task that has
# inherited this variable may outlive the block.
_enclosing: ContextVar[tuple[set[bytes], ...]] = ContextVar("fairlock.fenced", default=())


class Statements:
    """The statements of one `fenced` call."""

    def __init__(self, lock: BaseLock, dialect: str) -> None:
        if not isinstance(lock, BaseLock):
            raise TypeError(f"lock must be a Lock or an AsyncLock, got {type(lock).__name__}")

        self._lock = lock
        self._dialect = dialect
        self._sql = lock._handle.fence_sql(dialect)
        self.needs_reset = False

        self._rows = {lock._client.namespace + key for key in lock._handle.keys}
        if any(self._rows & rows for rows in _enclosing.get()):
            raise open_transaction_error(
                "an enclosing fenced() block has locked the same key, so use its transaction"
            )

    def once(self, target: object, action: Callable[[], None]) -> None:
        """Call `action` unless it has succeeded for this grant and `target`."""
        done = self._lock._fenced
        with suppress(TypeError):  # A long-lived lock must not keep connections alive.
            target = weakref.ref(target, done.discard)

        if target not in done:
            action()
            done.add(target)

    def claim(self, execute: Execute) -> None:
        self._run(execute, self._sql["claim"])

    @contextmanager
    def checked(self, execute: Execute) -> Iterator[None]:
        """Enclose the application's block, inside a new transaction."""
        self.needs_reset = self._sql["reset"] is not None
        self._run(execute, self._sql["check"])
        if self._sql["mark"]:
            self._run(execute, self._sql["mark"])

        still_open = [rows for rows in _enclosing.get() if rows]
        _enclosing.set((*still_open, self._rows))
        try:
            yield
        finally:
            self._rows.clear()

        self._run(execute, self._sql["verify"])

    def reset(self, execute: Execute) -> None:
        """Call this after the commit or rollback. Idempotent."""
        if self._sql["reset"] and self.needs_reset:
            self.needs_reset = False
            execute(self._sql["reset"])

    def ended_early(self) -> Error:
        """Return the error for a block that has committed or rolled back by itself."""
        message = self._lock._handle.explain_fence_error(self._dialect, "fairlock_transaction")
        return Error(message)

    def _run(self, execute: Execute, statement: str) -> None:
        """Execute `statement`, and translate the database errors that the fence causes."""
        try:
            execute(statement)
        except Exception as error:
            try:
                message = self._lock._handle.explain_fence_error(self._dialect, _describe(error))
            except StaleToken as stale:
                raise stale from error
            if message:
                raise Error(message) from error
            raise


def _describe(error: BaseException) -> str:
    while error.__cause__:  # An ORM's wrapper quotes the statement.
        error = error.__cause__
    sqlstate = getattr(error, "sqlstate", None) or getattr(error, "pgcode", "")
    return " ".join(map(str, (sqlstate, *error.args)))


@contextmanager
def disabled(driver: object, attribute: str) -> Iterator[None]:
    """Turn off a driver's cache of prepared statements, because each grant has its own SQL."""
    original = getattr(driver, attribute, None)
    if original is not None:
        setattr(driver, attribute, None)

    try:
        yield
    finally:
        if original is not None:
            setattr(driver, attribute, original)


def execute(connection: Any, statement: str) -> None:
    with closing(connection.cursor()) as cursor, disabled(connection, "prepare_threshold"):
        cursor.execute(statement)


def connection_error(expected: str, connection: object) -> TypeError:
    return TypeError(
        f"expected {expected}, got {type(connection)}; the helpers are fairlock.dbapi, "
        "fairlock.django and fairlock.sqlalchemy, and any other driver or ORM can run the "
        "statements of lock.fence_sql(), as docs/fencing.md shows"
    )


def open_transaction_error(remedy: str = "commit or roll back first") -> ValueError:
    return ValueError(f"fenced() cannot run inside an open transaction; {remedy}")
