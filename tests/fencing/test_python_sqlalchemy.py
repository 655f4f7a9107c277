"""`fairlock.sqlalchemy`, and the example that declares the fence table for Alembic.

Covers what a worker cannot reach, such as cached objects, open and nested transactions, event
listeners, engine options and late commits.
"""

import asyncio
import contextlib
import gc
import runpy

import psycopg
import pymysql
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import fairlock
import fairlock.dbapi
import fairlock.sqlalchemy
from holders import NAMESPACE
from python_support import (
    DUPLICATE,
    ENTRY,
    READ,
    deposit,
    each_mode,
    ended_early,
    only_postgresql,
    refused,
    with_control,
)

# The only row of the table `account`.
ACCOUNT_ID = 1


class Account(orm.declarative_base()):
    __tablename__ = "account"
    id = sa.Column(sa.Integer, primary_key=True, autoincrement=False)
    balance = sa.Column(sa.Integer)


def engine_url(db, **drivers):
    """Return the URL for SQLAlchemy. `drivers` names the driver for each dialect."""
    address = f"/{db.path}" if db.dialect == "sqlite" else db.url.partition("://")[2]
    return f"{db.dialect}+{drivers[db.dialect]}://{address}"


def engine_options(autocommit=False):
    """With a pool of one connection, a test sees any state that the helper leaves behind."""
    mode = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
    return {"pool_size": 1, "max_overflow": 0, **mode}


@pytest.fixture
def engine(db, autocommit):
    url = engine_url(db, postgresql="psycopg", mysql="pymysql", sqlite="pysqlite")
    engine = sa.create_engine(url, **engine_options(autocommit))
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    with orm.Session(engine, expire_on_commit=False) as session:
        yield session


def orm_deposit(session):
    account = session.scalars(sa.select(Account)).one()
    account.balance += 1
    session.execute(sa.text(ENTRY))


@with_control
def test_orm_read_before_the_lock(db, session, client, reference, key, fenced):
    """Unless the helper expires it, the cached account hides the previous holder's deposit."""
    cached = session.get(Account, ACCOUNT_ID)
    reference().deposit(key)

    with client.lock(NAMESPACE + key) as lock:
        # The read has left a transaction open.
        with refused(), fairlock.sqlalchemy.fenced(session, lock):
            pass
        session.commit()  # Keeps the cached object.

        with fairlock.sqlalchemy.fenced(session, lock) if fenced else session.begin():
            orm_deposit(session)

    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}
    assert cached.balance == db.sql(READ)


@pytest.mark.dialects("sqlite")
def test_each_session_is_expired_once_for_a_grant(db, lock):
    engine = create_async_engine(engine_url(db, sqlite="aiosqlite"))

    async def main():
        sessions = [AsyncSession(engine, expire_on_commit=False) for _ in range(2)]

        # Both sessions cache the account before the lock's first transaction. A session's
        # references are weak, so the list keeps the objects alive.
        cached = []
        for session in sessions:
            async with session.begin():
                cached.append(await session.get_one(Account, ACCOUNT_ID))

        # Without an expiry, the second session would overwrite the first one's deposit. After a
        # second expiry, `+=` would need a lazy load, which raises in an AsyncSession.
        for session in sessions:
            async with fairlock.sqlalchemy.fenced(session, lock):
                account = await session.get_one(Account, ACCOUNT_ID)
            async with fairlock.sqlalchemy.fenced(session, lock):
                account.balance += 1
        await engine.dispose()

    asyncio.run(main())
    assert db.sql(READ) == 2  # One deposit from each session.


@each_mode
@pytest.mark.parametrize("kind", ["session", "scoped_session", "connection"])
def test_sqlalchemy_owns_the_transaction(db, engine, lock, kind, autocommit):
    create = {
        "session": orm.sessionmaker(engine),
        "scoped_session": lambda: orm.scoped_session(orm.sessionmaker(engine)),
        "connection": engine.connect,
    }
    with contextlib.closing(create[kind]()) as target:
        with pytest.raises(LookupError), fairlock.sqlalchemy.fenced(target, lock):
            target.execute(sa.text(ENTRY))
            raise LookupError

        with fairlock.sqlalchemy.fenced(target, lock):
            target.execute(sa.text(ENTRY))
            assert db.totals()["deposits"] == 0
        assert db.totals()["deposits"] == 1

        # The target is back in its own mode, so this write is stored only with autocommit.
        target.execute(sa.text(ENTRY))
        assert db.totals()["deposits"] == (2 if autocommit else 1)


@each_mode
@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
def test_late_commit_is_reported(db, engine, client, autocommit, is_async, caplog, monkeypatch):
    # Each place is reported once in a process, so forget the reports of earlier cases.
    monkeypatch.setattr("fairlock._late_commit._warned", set())

    def work(connection):
        # A fenced transaction commits before the release.
        with client.lock("fenced") as lock, fairlock.sqlalchemy.fenced(connection, lock):
            connection.execute(sa.text(ENTRY))

        # This transaction commits late, but has written nothing.
        with client.lock("read"):
            connection.scalar(sa.text(READ), execution_options={"stream_results": False})
            # Read again with a server-side cursor, unless the transaction that it needs is missing.
            connection.scalar(sa.text(READ), execution_options={"stream_results": not autocommit})
        connection.commit()

        # Only this lock is released with an uncommitted write.
        with client.lock("late"):
            connection.execute(sa.text(ENTRY))
        connection.commit()

    async def main():
        url = engine_url(db, postgresql="asyncpg", mysql="asyncmy", sqlite="aiosqlite")
        engine = create_async_engine(url, **engine_options(autocommit))
        fairlock.sqlalchemy.warn_on_late_commit(engine)
        async with engine.connect() as connection:
            await connection.run_sync(work)
        await engine.dispose()

    if is_async:
        asyncio.run(main())
    else:
        fairlock.sqlalchemy.warn_on_late_commit(engine)
        with engine.connect() as connection:
            work(connection)

    # A report starts with `lock 'KEY'`. With autocommit, no write is ever left uncommitted.
    reports = [text for text in caplog.messages if "before SQLAlchemy committed" in text]
    keys = [report.split()[1] for report in reports]
    assert keys == ([] if autocommit else ["'late'"])
    assert db.totals()["deposits"] == 2  # The fenced write and the late one.


@each_mode
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_async_sqlalchemy_owns_the_transaction(db, lock, kind, autocommit):
    async def main():
        url = engine_url(db, postgresql="asyncpg", mysql="asyncmy", sqlite="aiosqlite")
        engine = create_async_engine(url, **engine_options(autocommit))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(engine.dispose)
            target = AsyncSession(engine) if kind == "session" else engine.connect()
            await stack.enter_async_context(target)

            with pytest.raises(asyncio.CancelledError):
                async with fairlock.sqlalchemy.fenced(target, lock):
                    await target.execute(sa.text(ENTRY))
                    raise asyncio.CancelledError

            async with fairlock.sqlalchemy.fenced(target, lock):
                await target.execute(sa.text(ENTRY))
                assert db.totals()["deposits"] == 0

            # On PostgreSQL, an error aborts the transaction even if the block swallows it.
            if db.dialect == "postgresql":
                with pytest.raises(sa.exc.DBAPIError, match="aborted"):
                    async with fairlock.sqlalchemy.fenced(target, lock):
                        with pytest.raises(sa.exc.IntegrityError):
                            await target.execute(sa.text(DUPLICATE))

    asyncio.run(main())
    assert db.totals()["deposits"] == 1


@only_postgresql
def test_change_between_blocks_is_refused_without_advising_a_commit(session, lock):
    with fairlock.sqlalchemy.fenced(session, lock):
        account = session.get_one(Account, ACCOUNT_ID)

    account.balance += 1
    with pytest.raises(ValueError, match="a commit would not be fenced") as error:
        with fairlock.sqlalchemy.fenced(session, lock):
            pass

    # The change has also begun a transaction, for which this is the usual advice.
    assert "commit or roll back" not in str(error.value)


@pytest.mark.parametrize("db_name", ["mariadb"])
def test_sqlalchemy_reports_a_commit_although_the_reset_fails(db, engine, session, lock, caplog):
    """An error after the commit is only logged, or the caller would repeat the write."""

    @sa.event.listens_for(engine, "before_cursor_execute")
    def fail_reset(_connection, _cursor, statement, *_):
        if statement == lock.fence_sql("mysql").reset:
            raise pymysql.OperationalError("connection lost")

    with fairlock.sqlalchemy.fenced(session, lock):
        orm_deposit(session)

    assert db.totals() == {"deposits": 1, "lost": 0}

    # The pool has discarded the connection that still had the short idle limit.
    assert session.scalar(sa.text(db.show_limit)) == db.sql(db.show_limit)

    # The log warns that the hooks were skipped.
    assert "after_commit hooks" in caplog.text


@pytest.mark.parametrize("db_name", ["mariadb"])
def test_sqlalchemy_reports_a_commit_although_the_connection_breaks(db, session, lock, caplog):
    with fairlock.sqlalchemy.fenced(session, lock):
        orm_deposit(session)

        # This listener runs after the helper's, which sends COMMIT, and before SQLAlchemy's commit.
        connection_id = session.scalar(sa.text("SELECT connection_id()"))
        sa.event.listen(session.connection(), "commit", lambda _: db.sql(f"KILL {connection_id}"))

    assert db.totals() == {"deposits": 1, "lost": 0}
    assert "after_commit hooks" in caplog.text


@each_mode
@pytest.mark.parametrize("error", [ConnectionError, sa.exc.IntegrityError])
def test_sqlalchemy_raises_the_error_of_an_after_commit_hook(db, engine, session, lock, error):
    """The helper must not take it for a failure of its own cleanup, which it would only log."""

    def enqueue(_):
        if error is ConnectionError:
            raise ConnectionError("the task queue is down")
        with sa.create_engine(engine.url, poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql(DUPLICATE)

    with pytest.raises(error), fairlock.sqlalchemy.fenced(session, lock):
        orm_deposit(session)
        sa.event.listen(session, "after_commit", enqueue)
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_session_on_a_connection_in_a_transaction_is_refused(engine, lock):
    with engine.begin() as connection, orm.Session(connection) as session:
        with refused(), fairlock.sqlalchemy.fenced(session, lock):
            pass


def test_session_reports_a_swallowed_flush_error(db, session, lock):
    """A failed flush rolls the transaction back, so the block must not appear to commit."""
    with ended_early(), fairlock.sqlalchemy.fenced(session, lock):
        session.execute(sa.text(ENTRY))
        session.add(Account(id=ACCOUNT_ID, balance=0))
        with pytest.raises(sa.exc.IntegrityError):
            session.flush()
    assert db.totals()["deposits"] == 0


@each_mode
@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
def test_session_that_ends_the_transaction_stores_nothing(db, session, lock, end):
    """SQLModel's tutorial calls `commit()` after every change."""
    with ended_early(), fairlock.sqlalchemy.fenced(session, lock):
        account = session.get_one(Account, ACCOUNT_ID)
        orm_deposit(session)
        getattr(session, end)()

    # The connection has its default idle limit again.
    if db.dialect != "sqlite":
        with session.begin():
            assert session.scalar(sa.text(db.show_limit)) == db.sql(db.show_limit)

    # The session is still usable, and has discarded the change to the account.
    with fairlock.sqlalchemy.fenced(session, lock):
        if end != "close":  # Closing detaches the account from the session.
            assert account.balance == 0
        orm_deposit(session)
    assert db.totals() == {"deposits": 1, "lost": 0}


@only_postgresql
def test_connection_refuses_a_commit_but_allows_a_savepoint(db, engine, lock):
    with engine.connect() as connection:
        with ended_early(), fairlock.sqlalchemy.fenced(connection, lock):
            connection.execute(sa.text(ENTRY))
            with ended_early():
                connection.commit()

        with fairlock.sqlalchemy.fenced(connection, lock), connection.begin_nested():
            connection.execute(sa.text(ENTRY))
    assert db.totals()["deposits"] == 1


@pytest.mark.dialects("mysql")
@pytest.mark.parametrize("autocommit", [True])
def test_sqlalchemy_does_not_autocommit_after_a_deadlock(db, session, lock, deadlock):
    with ended_early(), fairlock.sqlalchemy.fenced(session, lock):
        deadlock(lambda statement: session.execute(sa.text(statement)))
        session.execute(sa.text(ENTRY))
    assert db.totals()["deposits"] == 0


@pytest.mark.dialects("postgresql", "mysql")
def test_sqlalchemy_claims_in_autocommit_mode(db, engine, session, lock):
    """Otherwise a holder that pauses before the claim's commit would block its successor."""
    # SQLAlchemy emits `commit` before it commits, so another connection can see the token at that
    # point only if the claim has committed by itself.
    visible = []
    sa.event.listen(engine, "commit", lambda _: visible.append(db.fence()))
    with fairlock.sqlalchemy.fenced(session, lock):
        assert visible == [{lock.key: lock.token}]


@only_postgresql
def test_sqlalchemy_with_a_statement_from_an_event_listener(db, session, lock):
    """The statement begins a transaction, so psycopg cannot turn on autocommit for the claim."""

    @sa.event.listens_for(session, "after_begin")
    def set_tenant(session, transaction, connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'a'")

    with fairlock.sqlalchemy.fenced(session, lock):
        orm_deposit(session)
    assert db.totals() == {"deposits": 1, "lost": 0}


@only_postgresql
def test_sqlalchemy_checks_despite_streamed_results(db, engine, lock):
    """A server-side cursor runs its query only when it is read, which could skip the check."""
    with orm.Session(engine.execution_options(stream_results=True)) as session:
        with fairlock.sqlalchemy.fenced(session, lock):
            pass

        db.sql("UPDATE fairlock_fence SET token = token + 1")
        with pytest.raises(fairlock.StaleToken), fairlock.sqlalchemy.fenced(session, lock):
            pass

    # The stale token has lost the lock.
    was_held = lock.release()
    assert not was_held


@only_postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_grants_leave_no_prepared_statements(db, client, key, driver):
    engine = create_async_engine(engine_url(db, postgresql=driver), **engine_options())
    # The brackets keep this query from matching its own text.
    query = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ 'fairlock[_]fence'"
    runs = 8  # More than the five after which psycopg prepares a statement.

    async def main():
        async with engine.connect() as connection:
            with client.lock(key) as lock:
                for _ in range(runs):
                    async with fairlock.sqlalchemy.fenced(connection, lock):
                        pass

            # asyncpg closes unused statements after it prepares the next one.
            gc.collect()
            await connection.scalar(sa.text("SELECT 1"))
            count = await connection.scalar(sa.text(query))
        await engine.dispose()
        return count

    assert asyncio.run(main()) == 0


def test_declared_table_is_the_cores(db, engine):
    """Alembic would drop the fence table, unless the models declare it as the core creates it."""

    def differences(metadata):
        """Return the kind of each change that a generated migration would make."""
        options = {"include_name": lambda name, *_: name not in ("account", "ledger")}
        with engine.connect() as connection:
            context = MigrationContext.configure(connection, opts=options)
            changes = compare_metadata(context, metadata)

        # A change is a tuple that starts with its kind. Those of one column come in a list.
        return [change[0][0] if isinstance(change, list) else change[0] for change in changes]

    metadata = sa.MetaData()
    assert differences(metadata) == ["remove_table"]

    example = runpy.run_path("examples/fencing/sqlalchemy_table.py")
    example["declare_fence_table"](metadata)
    assert differences(metadata) == []


@only_postgresql
def test_sqlalchemy_isolation_level_applies(engine, lock):
    with orm.Session(engine.execution_options(isolation_level="SERIALIZABLE")) as session:
        with fairlock.sqlalchemy.fenced(session, lock):
            assert session.scalar(sa.text("SHOW transaction_isolation")) == "serializable"


@pytest.mark.dialects("sqlite")
@pytest.mark.parametrize("autocommit", [True])
def test_sqlite_with_begin_from_an_event_listener(db, engine, session, lock):
    """The application's listener has already sent BEGIN, so the helper must not send another."""
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with fairlock.sqlalchemy.fenced(session, lock):
        orm_deposit(session)
    assert db.totals() == {"deposits": 1, "lost": 0}


@only_postgresql
def test_nested_call_on_a_second_connection_is_refused(db, session, client, lock, key):
    with psycopg.connect(db.url) as connection, client.lock(f"{key}:other") as other:
        with fairlock.dbapi.fenced(connection, lock):
            with pytest.raises(ValueError, match="enclosing fenced"):
                with fairlock.sqlalchemy.fenced(session, lock):
                    pass

            # Another lock may be used there.
            with fairlock.sqlalchemy.fenced(session, other):
                orm_deposit(session)
            deposit(connection)

    assert db.totals() == {"deposits": 2, "lost": 0}


@only_postgresql
def test_task_is_nested_only_until_the_block_ends(db, lock):
    """A task inherits the context of the block that creates it, and can outlive that block."""
    engine = create_async_engine(engine_url(db, postgresql="asyncpg"))

    async def write(after=None):
        if after:
            await after.wait()
        async with AsyncSession(engine) as session, fairlock.sqlalchemy.fenced(session, lock):
            await session.run_sync(orm_deposit)

    async def main():
        has_ended = asyncio.Event()

        async with AsyncSession(engine) as session, fairlock.sqlalchemy.fenced(session, lock):
            with refused():
                await asyncio.create_task(write())
            later = asyncio.create_task(write(after=has_ended))

        # Both may write now: the task that outlived the block, and a call from outside it.
        has_ended.set()
        await asyncio.gather(later, write())
        await engine.dispose()

    asyncio.run(main())
    assert db.totals() == {"deposits": 2, "lost": 0}
