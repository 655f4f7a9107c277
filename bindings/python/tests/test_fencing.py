"""Fenced transactions on SQLite. tests/fencing covers the other databases and drivers."""

import sqlite3
from contextlib import closing

import pytest

import fairlock
from conftest import SHORT_LEASE
from fairlock.dbapi import fenced


def test_stale_holder_cannot_write(client: fairlock.Client, other: fairlock.Client) -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE writers (name text)")
        expired = client.acquire("key", lease=SHORT_LEASE)
        db.execute(expired.fence_sql("sqlite").table)
        with other.lock("key") as successor, fenced(db, successor):
            db.execute("INSERT INTO writers VALUES ('successor')")
        with pytest.raises(fairlock.StaleToken), fenced(db, expired):
            db.execute("INSERT INTO writers VALUES ('expired')")
        assert db.execute("SELECT name FROM writers").fetchall() == [("successor",)]


def test_fence_sql_rejects_a_stale_holder(client: fairlock.Client, other: fairlock.Client) -> None:
    expired = client.acquire("key", lease=SHORT_LEASE).fence_sql("sqlite")
    with other.lock("key") as lock, closing(sqlite3.connect(":memory:")) as db:
        current = lock.fence_sql("sqlite")
        for statement in current.table, current.claim, expired.claim, current.check:
            db.execute(statement)
        with pytest.raises(sqlite3.Error, match="stale fencing token"):
            db.execute(expired.check)
        assert current.reset is None and lock.fence_sql("mariadb").reset
        with pytest.raises(ValueError, match="dialect"):
            lock.fence_sql("oracle")  # type: ignore[arg-type]
