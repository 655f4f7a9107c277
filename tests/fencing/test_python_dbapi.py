"""`fairlock.dbapi`: open transactions, and the drivers and modes that no worker uses.

Also the error with which each Python helper rejects a connection that it does not support.
"""

import asyncio
import contextlib
import gc
import sqlite3
import weakref

import asyncpg
import MySQLdb
import psycopg
import psycopg2
import pymysql
import pytest
from sqlalchemy import orm

import fairlock
import fairlock.dbapi
import fairlock.django
import fairlock.sqlalchemy
from holders import NAMESPACE
from polling import wait_for
from python_support import (
    DUPLICATE,
    ENTRY,
    deposit,
    each_mode,
    ended_early,
    only_postgresql,
    query,
    refused,
    with_control,
)


def connect_psycopg2(db, autocommit):
    connection = psycopg2.connect(db.url)
    connection.autocommit = autocommit
    return connection


def connect_mysql(driver):
    return lambda db, autocommit: driver.connect(
        host="127.0.0.1", port=db.port, user="root", database="test", autocommit=autocommit
    )


DRIVERS = {
    "psycopg": lambda db, autocommit: psycopg.connect(db.url, autocommit=autocommit),
    "psycopg2": connect_psycopg2,
    "pymysql": connect_mysql(pymysql),
    "mysqlclient": connect_mysql(MySQLdb),
    "sqlite3": lambda db, autocommit: sqlite3.connect(
        db.path, isolation_level=None if autocommit else ""
    ),
}
POSTGRESQL = [("postgresql", "psycopg"), ("postgresql", "psycopg2")]
MYSQL = [("mariadb", "pymysql"), ("mariadb", "mysqlclient")]
each_driver = pytest.mark.parametrize(
    ("db_name", "driver"), [*POSTGRESQL, *MYSQL, ("sqlite", "sqlite3")]
)
only_pymysql = pytest.mark.parametrize(("db_name", "driver"), [("mariadb", "pymysql")])


@pytest.fixture
def connection(db, driver, autocommit):
    with contextlib.closing(DRIVERS[driver](db, autocommit)) as connection:
        yield connection


@each_driver
@each_mode
def test_dbapi_owns_the_transaction(db, connection, autocommit, lock):
    with pytest.raises(LookupError), fairlock.dbapi.fenced(connection, lock):
        deposit(connection)
        raise LookupError

    with fairlock.dbapi.fenced(connection, lock):
        deposit(connection)
        assert db.totals()["deposits"] == 0
    assert db.totals() == {"deposits": 1, "lost": 0}

    # The connection is back in its own mode, so this write is stored only with autocommit.
    query(connection, ENTRY)
    assert db.totals()["deposits"] == (2 if autocommit else 1)


@each_driver
def test_dbapi_stale_token_names_the_key(db, connection, server, key):
    binary = key.encode() + b"\xff\0'\\"
    with fairlock.Client(server, namespace=NAMESPACE) as client:
        with pytest.raises(fairlock.LockLost), client.lock_all([key, binary]) as lock:
            # The first transaction claims both keys.
            with fairlock.dbapi.fenced(connection, lock):
                pass

            # Imitate a later holder of only the binary key.
            name = NAMESPACE.encode() + binary
            db.sql("UPDATE fairlock_fence SET token = token + 1 WHERE name = ?", name)

            # This also loses the lock, so the enclosing block raises `LockLost` as it ends.
            with pytest.raises(fairlock.StaleToken) as error:
                with fairlock.dbapi.fenced(connection, lock):
                    pytest.fail("the block ran")

    assert error.value.key_bytes == binary


@each_driver
def test_dbapi_refusal_leaves_the_open_transaction(db, connection, lock):
    # Autocommit is off, so this opens a transaction.
    deposit(connection)
    with refused(), fairlock.dbapi.fenced(connection, lock):
        pass

    assert db.totals()["deposits"] == 0
    connection.commit()

    # A fenced block also counts as an open transaction.
    with fairlock.dbapi.fenced(connection, lock):
        with refused(), fairlock.dbapi.fenced(connection, lock):
            pass
        deposit(connection)

    assert db.totals() == {"deposits": 2, "lost": 0}


@each_driver
@each_mode
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_dbapi_rolls_back_writes_after_an_early_end(db, connection, lock, end):
    with ended_early(), fairlock.dbapi.fenced(connection, lock):
        getattr(connection, end)()
        deposit(connection)
    assert db.totals()["deposits"] == 0


@each_driver
def test_dbapi_accepts_a_traced_connection(db, connection, lock):
    class Proxy:
        """Behaves like wrapt's, which OpenTelemetry and ddtrace use."""

        __class__ = type(connection)

        def __getattr__(self, name):
            return getattr(connection, name)

        def __setattr__(self, name, value):
            setattr(connection, name, value)

    with fairlock.dbapi.fenced(Proxy(), lock):
        deposit(connection)
    assert db.totals() == {"deposits": 1, "lost": 0}


@only_postgresql
def test_psycopg2_connection_in_its_own_with_block(db, lock):
    """Inside `with connection`, psycopg2 ignores autocommit, on which the claim would rely."""
    with contextlib.closing(psycopg2.connect(db.url)) as connection, connection:
        with fairlock.dbapi.fenced(connection, lock):
            deposit(connection)
        assert db.totals() == {"deposits": 1, "lost": 0}


@only_postgresql
def test_lock_does_not_keep_a_connection_alive(db, lock):
    with psycopg.connect(db.url) as connection, fairlock.dbapi.fenced(connection, lock):
        weak = weakref.ref(connection)
    del connection
    gc.collect()
    assert weak() is None


@pytest.mark.dialects("sqlite")
def test_grant_claims_once_in_each_database(db, client, key):
    def enter(name):
        """Run a fenced transaction on a new connection, with a new handle of the same grant."""
        with contextlib.closing(sqlite3.connect(name)) as connection:
            if name == ":memory:":
                connection.execute(lock.fence_sql("sqlite").table)
            with client.lock(key, reentrant=True) as inner:
                with fairlock.dbapi.fenced(connection, inner):
                    pass

    # The stale token at the end loses the lock.
    with pytest.raises(fairlock.LockLost), client.lock(key) as lock:
        # The in-memory databases have the same name, but each is new and needs its own claim.
        for name in db.path, ":memory:", ":memory:":
            enter(name)

        # A second claim would restore the row.
        db.clear()
        with pytest.raises(fairlock.StaleToken):
            enter(db.path)


@pytest.mark.parametrize(("db_name", "driver"), MYSQL)
@with_control
def test_mysql_snapshot_from_an_earlier_query(db, connection, client, reference, key, fenced):
    """The query opens a snapshot, which hides the deposit that the previous holder makes."""
    query(connection, "SELECT count(*) FROM ledger")
    reference().deposit(key)

    with client.lock(NAMESPACE + key) as lock:
        if fenced:
            with refused(), fairlock.dbapi.fenced(connection, lock):
                pass
            connection.rollback()
            with fairlock.dbapi.fenced(connection, lock):
                deposit(connection)
        else:
            deposit(connection)
            connection.commit()

    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}


@only_pymysql
@each_mode
def test_pymysql_rolls_back_behind_an_unread_error(db, connection, autocommit, lock):
    """An unbuffered cursor leaves the error unread, so the first attempt to roll back fails."""
    # MariaDB's table `seq_1_to_N` has the numbers from 1 to N. The subquery returns two rows, which
    # is an error, but only for the last of the three rows of the result.
    rows = "SELECT (SELECT 1 FROM seq_1_to_2 WHERE outer_rows.seq = 3) FROM seq_1_to_3 outer_rows"

    with connection.cursor(pymysql.cursors.SSCursor) as cursor:
        with pytest.raises(LookupError), fairlock.dbapi.fenced(connection, lock):
            deposit(connection)
            cursor.execute(rows)
            raise LookupError

    # This would store the deposit if its transaction were still open.
    connection.commit()
    assert db.totals()["deposits"] == 0
    assert connection.get_autocommit() == autocommit


@pytest.mark.parametrize(("db_name", "driver"), MYSQL)
@each_mode
@pytest.mark.parametrize(
    "failure",
    ["SIGNAL SQLSTATE '45000'", DUPLICATE],
    ids=["operational error", "integrity error"],
)
def test_mysql_stores_no_write_before_an_unread_failure(db, driver, autocommit, lock, failure):
    """The error is in a second result, which the driver first reads during the rollback."""
    connection = DRIVERS[driver](db, autocommit)
    cursor = connection.cursor()

    with pytest.raises(LookupError), fairlock.dbapi.fenced(connection, lock):
        deposit(connection)
        cursor.execute(f"BEGIN NOT ATOMIC SELECT 1; {failure}; END")
        raise LookupError

    with contextlib.suppress(connection.Error):  # The helper may have closed the connection.
        connection.commit()
        connection.close()
    assert db.totals()["deposits"] == 0


@only_pymysql
@each_mode
def test_pymysql_reconnects_in_its_own_mode(db, connection, autocommit, lock):
    """PyMySQL reconnects in the mode that was set last, which must not be the helper's."""
    with pytest.raises(pymysql.OperationalError), fairlock.dbapi.fenced(connection, lock):
        db.sql(f"KILL {connection.thread_id()}")
        deposit(connection)

    connection.connect()
    query(connection, ENTRY)
    assert db.totals()["deposits"] == (1 if autocommit else 0)


@only_pymysql
@each_mode
def test_pymysql_reconnects_in_its_own_mode_after_a_claim(
    db, connection, autocommit, client, key, reference, force_release, background
):
    """The connection breaks during the claim, for which the helper turns autocommit on."""

    def kill_waiter():
        wait_for(db.has_waiters)
        db.sql(f"KILL {connection.thread_id()}")

    # An earlier holder's open transaction makes the claim wait.
    earlier = reference()
    earlier.lock(key)
    earlier.begin()
    assert force_release(key)

    with client.lock(NAMESPACE + key) as lock:
        killed = background(kill_waiter)
        with pytest.raises(pymysql.OperationalError), fairlock.dbapi.fenced(connection, lock):
            pytest.fail("the block ran")
    killed.result()
    earlier.rollback()

    connection.connect()
    query(connection, ENTRY)
    assert db.totals()["deposits"] == (1 if autocommit else 0)


@pytest.mark.parametrize(("db_name", "driver"), POSTGRESQL)
def test_dbapi_reports_an_aborted_transaction(db, connection, lock):
    with pytest.raises(connection.Error, match="aborted"), fairlock.dbapi.fenced(connection, lock):
        deposit(connection)
        with pytest.raises(connection.IntegrityError):
            query(connection, DUPLICATE)
    assert db.totals()["deposits"] == 0


@only_postgresql
def test_psycopg_isolation_level_applies(db, lock):
    with psycopg.connect(db.url, autocommit=True) as connection:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        with fairlock.dbapi.fenced(connection, lock):
            assert query(connection, "SHOW transaction_isolation") == "serializable"


@only_postgresql
@pytest.mark.parametrize("module", [fairlock.dbapi, fairlock.sqlalchemy])
@pytest.mark.parametrize("connect", [psycopg.AsyncConnection.connect, asyncpg.connect])
def test_error_for_an_async_connection_has_the_remedy(db, lock, module, connect):
    async def main():
        connection = await connect(db.url)
        with pytest.raises(TypeError, match="fence_sql"):
            async with module.fenced(connection, lock):
                pass
        await connection.close()

    asyncio.run(main())


@pytest.mark.parametrize("module", [fairlock.dbapi, fairlock.django])
def test_error_for_an_orm_has_the_remedy(lock, module):
    with pytest.raises(TypeError, match="fence_sql"), module.fenced(orm.Session(), lock):
        pass
