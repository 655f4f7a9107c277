"""Fenced transactions on SQLite. tests/fencing covers the other databases and drivers."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest
import sqlalchemy

import fairlock
import fairlock.sqlalchemy
from conftest import SHORT_LEASE
from fairlock.dbapi import fenced


def test_stale_holder_cannot_write(client: fairlock.Client, other: fairlock.Client) -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE writers (name text)")
        expired = client.acquire("key", lease=SHORT_LEASE)
        db.execute(expired.fence_sql("sqlite").table)

        # The successor waits for the first lease to expire.
        with other.lock("key") as successor, fenced(db, successor):
            db.execute("INSERT INTO writers VALUES ('successor')")

        with pytest.raises(fairlock.StaleToken), fenced(db, expired):
            db.execute("INSERT INTO writers VALUES ('expired')")

        assert db.execute("SELECT name FROM writers").fetchall() == [("successor",)]


def test_fence_sql_rejects_a_stale_holder_and_depends_on_the_dialect(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    expired = client.acquire("key", lease=SHORT_LEASE).fence_sql("sqlite")

    # The successor waits for the first lease to expire.
    with other.lock("key") as lock, closing(sqlite3.connect(":memory:")) as db:
        current = lock.fence_sql("sqlite")

        # The stale claim comes last, but only the current token passes the check.
        for statement in current.table, current.claim, expired.claim, current.check:
            db.execute(statement)
        with pytest.raises(sqlite3.Error, match="stale fencing token"):
            db.execute(expired.check)

        # Only some dialects need a reset, and an unknown dialect is an error.
        assert current.reset is None
        assert lock.fence_sql("mariadb").reset
        with pytest.raises(ValueError, match="dialect"):
            lock.fence_sql("oracle")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("failure", "raised"),
    [(sqlite3.OperationalError, LookupError), (KeyboardInterrupt, KeyboardInterrupt)],
)
def test_failed_rollback_closes_the_connection(
    client: fairlock.Client, failure: type[BaseException], raised: type[BaseException]
) -> None:
    """The block raises `LookupError`. Only an interrupt of the rollback replaces that error."""

    class Connection(sqlite3.Connection):
        fail_next_statement = False

        def cursor(self, *args: Any) -> Any:
            if self.fail_next_statement:
                self.fail_next_statement = False
                raise failure
            return super().cursor(*args)

    with closing(Connection(":memory:", isolation_level=None)) as db, client.lock("key") as lock:
        db.execute(lock.fence_sql("sqlite").table)

        with pytest.raises(raised), fenced(db, lock):
            db.fail_next_statement = True  # That statement is the rollback.
            raise LookupError

        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            db.execute("CREATE TABLE never_committed (name text)")


def test_failed_rollback_invalidates_sqlalchemys_connection(client: fairlock.Client) -> None:
    def deny_rollback(_action: int, argument: str | None, *_: object) -> int:
        return sqlite3.SQLITE_DENY if argument == "ROLLBACK" else sqlite3.SQLITE_OK

    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as db, client.lock("key") as lock:
        db.connection.execute(lock.fence_sql("sqlite").table)

        with pytest.raises(sqlite3.DatabaseError), fairlock.sqlalchemy.fenced(db, lock):
            db.connection.set_authorizer(deny_rollback)
            db.commit()  # `fenced` rejects a commit inside its block, and rolls back instead.
        assert db.invalidated
