"""A worker for Python's helpers, as described in holders.py. Usage: worker.py FLAVOUR URL

The flavours are dbapi, django, sqlalchemy, sqlalchemy-async, and the recipe for asyncpg. Each is a
class that imports only its own libraries, and has these methods:

    begin(lock)       enter a transaction, which is fenced unless `lock` is None
    sql(statement)    return the first column of the first row, if there is one
    end(*error)       leave the transaction, given the three arguments of `__exit__`
    is_stale(error)   return whether the error reports a stale token
    close()

A transaction spans several commands, so its context manager is entered and left by hand.
"""

import asyncio
import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import fairlock

# How long SQLite waits for another connection's lock, in seconds. Generous, for a loaded machine.
SQLITE_TIMEOUT = 60
# How long `cancel` lets the commit run, in seconds, as holders.py specifies.
CANCEL_DELAY = 0.1


def first_value(cursor, statement):
    cursor.execute(statement)
    rows = cursor.fetchall() if cursor.description else ()
    return rows[0][0] if rows else None


class Helper:
    """A flavour that uses one of the package's helpers, which raise `StaleToken`."""

    def is_stale(self, error):
        return isinstance(error, fairlock.StaleToken)


class Blocking(Helper):
    """Runs a driver in one thread, which continues if its caller is cancelled.

    A subclass provides `execute(statement)`, and the context managers `fenced(lock)` and `plain()`.
    """

    def __init__(self):
        self.thread = ThreadPoolExecutor(1)

    async def call(self, function, *arguments):
        return await asyncio.get_running_loop().run_in_executor(self.thread, function, *arguments)

    async def begin(self, lock):
        self.block = self.fenced(lock) if lock else self.plain()
        await self.call(self.block.__enter__)

    async def end(self, *error):
        await self.call(self.block.__exit__, *error)

    async def sql(self, statement):
        return await self.call(self.execute, statement)

    async def close(self):
        self.thread.shutdown()


class DbApi(Blocking):
    def __init__(self, url):
        super().__init__()
        self.url = url
        self.connection = None

    def connect(self):
        """Return the connection. Like a pool, replace one that the server has closed."""
        if self.url.scheme == "postgresql":
            import psycopg

            if not self.connection or self.connection.closed:
                self.connection = psycopg.connect(self.url.geturl(), autocommit=True)
        elif self.url.scheme == "mysql":
            import pymysql

            if not self.connection or not self.connection.open:
                url = self.url
                self.connection = pymysql.connect(
                    host=url.hostname,
                    port=url.port,
                    user=url.username,
                    database=url.path[1:],
                    autocommit=True,
                    ssl_disabled=True,
                )
        elif not self.connection:
            import sqlite3

            self.connection = sqlite3.connect(
                self.url.path, timeout=SQLITE_TIMEOUT, isolation_level=None
            )
        return self.connection

    @contextlib.contextmanager
    def fenced(self, lock):
        from fairlock.dbapi import fenced

        with fenced(self.connect(), lock):
            yield

    @contextlib.contextmanager
    def plain(self):
        self.execute("BEGIN")
        try:
            yield
        except BaseException:
            self.execute("ROLLBACK")
            raise
        self.execute("COMMIT")

    def execute(self, statement):
        return first_value(self.connect().cursor(), statement)


class Django(Blocking):
    def __init__(self, url):
        super().__init__()
        from django import db
        from django.conf import settings

        from fairlock.django import fenced

        if url.scheme == "sqlite":
            database = {"NAME": url.path, "OPTIONS": {"timeout": SQLITE_TIMEOUT}}
        else:
            address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username}
            database = {"NAME": url.path[1:], **address}
        engine = f"django.db.backends.{url.scheme.replace('sqlite', 'sqlite3')}"
        settings.configure(DATABASES={"default": {"ENGINE": engine, **database}})

        self.db = db
        self.fenced = lambda lock: fenced(db.connection, lock)
        self.plain = lambda: db.transaction.atomic()

    def execute(self, statement):
        with self.db.connection.cursor() as cursor:
            return first_value(cursor, statement)


def engine_arguments(url, drivers):
    """Return the arguments for an SQLAlchemy engine with at most one connection."""
    address = f"/{url.path}" if url.scheme == "sqlite" else f"{url.netloc}{url.path}"
    return {
        "url": f"{url.scheme}+{drivers[url.scheme]}://{address}",
        "pool_size": 1,
        "max_overflow": 0,
        "connect_args": {"timeout": SQLITE_TIMEOUT} if url.scheme == "sqlite" else {},
    }


def session_value(session, statement):
    """Run a statement in the session's transaction, or else in one of its own."""
    transaction = contextlib.nullcontext() if session.in_transaction() else session.begin()
    with transaction:
        result = session.connection().exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


class SqlAlchemy(Blocking):
    def __init__(self, url):
        super().__init__()
        from sqlalchemy import create_engine, orm

        from fairlock.sqlalchemy import fenced

        drivers = {"postgresql": "psycopg2", "mysql": "mysqldb", "sqlite": "pysqlite"}
        session = orm.Session(create_engine(**engine_arguments(url, drivers)))
        self.fenced = lambda lock: fenced(session, lock)
        self.plain = session.begin
        self.execute = lambda statement: session_value(session, statement)


class AsyncSqlAlchemy(Helper):
    def __init__(self, url):
        from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

        drivers = {"postgresql": "asyncpg", "mysql": "asyncmy", "sqlite": "aiosqlite"}
        self.engine = create_async_engine(**engine_arguments(url, drivers))
        self.session = AsyncSession(self.engine)

    async def begin(self, lock):
        from fairlock.sqlalchemy import fenced

        self.block = fenced(self.session, lock) if lock else self.session.begin()
        await self.block.__aenter__()

    async def end(self, *error):
        await self.block.__aexit__(*error)

    async def sql(self, statement):
        return await self.session.run_sync(session_value, statement)

    async def close(self):
        await self.session.close()
        await self.engine.dispose()


class Asyncpg:
    """Uses the recipe in examples/fencing, which passes on the database's own error."""

    def __init__(self, url):
        import asyncpg

        sys.path.append(str(Path(__file__).parents[3] / "examples/fencing"))
        from asyncpg_fence import claim

        self.claim = claim
        self.pool = asyncpg.create_pool(url.geturl(), min_size=0, max_size=1)
        self.claimed_lock = None
        self.connection = None  # Set during a transaction.

    def is_stale(self, error):
        return "stale fencing token" in str(error)

    @contextlib.asynccontextmanager
    async def plain(self):
        async with self.pool.acquire() as connection, connection.transaction():
            yield connection

    async def begin(self, lock):
        await self.pool  # The first await initializes the pool.

        # The recipe claims once for each lock, and then runs any number of transactions.
        if lock and lock is not self.claimed_lock:
            self.fenced = await self.claim(self.pool, lock)
            self.claimed_lock = lock

        self.block = self.fenced() if lock else self.plain()
        self.connection = await self.block.__aenter__()

    async def end(self, *error):
        self.connection = None
        await self.block.__aexit__(*error)

    async def sql(self, statement):
        if self.connection:
            return await self.connection.fetchval(statement)

        await self.pool
        return await self.pool.fetchval(statement)

    async def close(self):
        await self.pool.close()


class Worker:
    """Has a method for each command, which takes the rest of the line."""

    def __init__(self, database):
        self.database = database
        self.client = fairlock.AsyncClient()
        self.held = None
        self.loss = None  # The task that waits for the loss of `held`.
        self.cancelled = None  # The commit that `cancel` has interrupted.

    async def lock(self, arguments):
        keys, lease_ms, *shared = arguments.split()
        lease = int(lease_ms) / 1000
        if "," in keys:
            self.held = await self.client.acquire_all(keys.split(","), lease=lease)
        else:
            self.held = await self.client.acquire(keys, lease=lease, shared=bool(shared))
        self.loss = asyncio.create_task(self.held.wait_lost())
        return self.held.token

    async def lost(self, _):
        return await self.loss

    async def release(self, _):
        await self.held.release()

    async def begin(self, plain):
        await self.database.begin(None if plain else self.held)

    async def sql(self, statement):
        return await self.database.sql(statement)

    async def commit(self, _):
        await self.database.end(None, None, None)

    async def rollback(self, _):
        await self.database.end(LookupError, LookupError("rollback"), None)

    async def cancel(self, _):
        self.cancelled = asyncio.create_task(self.commit(""))
        await asyncio.sleep(CANCEL_DELAY)
        self.cancelled.cancel()
        await self.held.release()

    async def run(self, line):
        """Run a command, and return the line that answers it."""
        # An interrupted commit may still be using the connection.
        if self.cancelled:
            await asyncio.gather(self.cancelled, return_exceptions=True)

        command, _, arguments = line.strip().partition(" ")
        try:
            value = await getattr(self, command)(arguments)
        except Exception as error:
            status = "stale" if self.database.is_stale(error) else "error"
            answer = f"{status} {type(error).__name__}: {error}"
            return " ".join(answer.split())  # A driver's message can have several lines.
        return "ok" if value is None else f"ok {value}"


FLAVOURS = {
    "asyncpg": Asyncpg,
    "dbapi": DbApi,
    "django": Django,
    "sqlalchemy": SqlAlchemy,
    "sqlalchemy-async": AsyncSqlAlchemy,
}


async def main(flavour, url):
    worker = Worker(FLAVOURS[flavour](urlsplit(url)))
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        answer = await worker.run(line.decode())
        print(answer, flush=True)
    await worker.database.close()


asyncio.run(main(*sys.argv[1:]))
