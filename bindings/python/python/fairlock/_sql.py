"""Runs the core's SQL for the `fenced` helpers, which provide the transactions.

The statements come from `FenceSql` in the Rust core, and run in this order:

1. `claim` records the grant's tokens in the fence table. It commits on its own, and runs once for
   each target of `Statements.once`, such as a connection or a pool.
2. `check` runs first in each transaction. It raises if a later holder has claimed a key, and
   otherwise locks the keys' rows (in SQLite, the database). For MySQL and SQLite, `mark` then sets
   a savepoint for `verify`.
3. `verify` follows the application's block. It raises if the block has ended the transaction.
4. For MySQL, `reset` restores the connection's idle limit after the commit or rollback.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from ._base import BaseLock
from ._errors import Error, StaleToken

Execute = Callable[[str], None]

# The rows of the fence table that each enclosing block has locked. A nested block with one of
# these keys is rejected, because on another connection to the same database it would wait for its
# own caller. A block empties its set as it ends, because a task that has inherited this variable
# may outlive the block.
_enclosing: ContextVar[tuple[set[bytes], ...]] = ContextVar("fairlock.fenced", default=())


class Statements:
    """The statements of one `fenced` call."""

    def __init__(self, lock: BaseLock, dialect: str) -> None:
        if not isinstance(lock, BaseLock):
            raise TypeError(f"lock must be a Lock or an AsyncLock, got {type(lock).__name__}")

        self._lock = lock
        self._dialect = dialect
        self._sql = lock._handle.fence_sql(dialect)
        # Whether `check` may have changed MySQL's idle limit, and `reset` has not run since.
        self.needs_reset = False

        self._rows = {lock._core.namespace + key for key in lock._handle.keys}
        if any(self._rows & rows for rows in _enclosing.get()):
            raise open_transaction_error(
                "an enclosing fenced() block has locked the same key, so use its transaction"
            )

    def once(self, target: object, action: Callable[[], None]) -> None:
        """Call `action` unless it has succeeded for this grant and `target`."""
        done = self._lock._fenced
        # A long-lived lock must not keep connections alive, so remember a weak reference, which
        # removes itself from `done`. A target that allows none, such as a string, is kept as it is.
        with suppress(TypeError):
            target = weakref.ref(target, done.discard)

        if target not in done:
            action()
            done.add(target)

    def claim(self, execute: Execute) -> None:
        self._run(execute, self._sql["claim"])

    @contextmanager
    def checked(self, execute: Execute) -> Iterator[None]:
        """Run `check` before the application's block and `verify` after it.

        The caller must have begun a new transaction.
        """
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
        """Restore MySQL's idle limit. Call this after the commit or rollback. Idempotent."""
        if self._sql["reset"] and self.needs_reset:
            self.needs_reset = False
            execute(self._sql["reset"])

    def ended_early(self) -> Error:
        """Return the error for a block that has committed or rolled back by itself."""
        # The core recognizes a failed `verify` by this name. Pass it to get the same explanation.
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
    """Return the driver's SQLSTATE and message, in which the core looks for known phrases."""
    # An ORM's wrapper quotes the statement, which can contain `fairlock_transaction`, one of those
    # phrases. Unwrap the error, so that the core sees only the driver's message.
    while error.__cause__:
        error = error.__cause__
    sqlstate = getattr(error, "sqlstate", None) or getattr(error, "pgcode", "")
    return " ".join(map(str, (sqlstate, *error.args)))


@contextmanager
def disabled(driver: object, attribute: str) -> Iterator[None]:
    """Set an attribute of `driver` to `None` during the block, if the driver has it.

    This turns off a cache of prepared statements, which is useless because each grant has its own
    SQL.
    """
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
