"""Starts private databases and fairlock nodes. Each is stopped when its `ExitStack` closes."""

import functools
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg
import pymysql

import fairlock
from polling import wait_for

ERRORS = (psycopg.Error, pymysql.Error, sqlite3.Error)
IS_ROOT = os.geteuid() == 0
# Both in seconds, and generous for a loaded machine.
STARTUP_TIMEOUT = 120
SQLITE_BUSY_TIMEOUT = 60


@functools.cache
def table_sql(dialect):
    """Return the core's statement that creates the fence table. Only a held lock provides it."""
    with fairlock.Server() as server, fairlock.Client(server.address) as client:
        with client.lock("any") as lock:
            return lock.fence_sql(dialect).table


def reserve_port(cleanup):
    """Return a free port, and keep a socket bound to it.

    That socket does not listen, so it refuses connections but lets a server bind the port.
    """
    reserved = cleanup.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved.getsockname()[1]


def spawn(cleanup, command, stop=signal.SIGKILL, **options):
    process = cleanup.enter_context(subprocess.Popen(command, text=True, **options))
    cleanup.callback(process.send_signal, stop)
    return process


def start_nodes(cleanup, count):
    """Start a cluster in a split brain, with every node active. Return the nodes' addresses.

    No node listens on its address in `peers`, so clients can reach the nodes but peers cannot.
    """
    peers = [f"127.0.0.1:{reserve_port(cleanup)}" for _ in range(count)]
    addresses = []
    for peer in peers:
        address = f"127.0.0.1:{reserve_port(cleanup)}"
        # With a short failure timeout, a stalled node would start a new term.
        options = f"""
            --cluster-mode priority --peers {",".join(peers)} --node {peer}
            --ephemeral --listen {address}
            --advertise {address} --discovery-timeout 0.1 --failure-timeout 30 --log-level error
        """

        command = [os.environ["FAIRLOCK_BIN"], "serve", *options.split()]
        process = spawn(cleanup, command, stdout=subprocess.PIPE)
        first_line = process.stdout.readline()
        assert "listening on" in first_line
        addresses.append(address)
    return addresses


class Connection:
    """A connection in autocommit mode, which takes `?` as the placeholder."""

    def __init__(self, raw, placeholder):
        self.raw = raw
        self.placeholder = placeholder

    def rows(self, statement, *parameters):
        cursor = self.raw.cursor()
        if parameters:
            cursor.execute(statement.replace("?", self.placeholder), parameters)
        else:
            cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []

    def sql(self, statement, *parameters):
        """Return the first column of the first row, if there is one."""
        rows = self.rows(statement, *parameters)
        return rows[0][0] if rows else None

    def close(self):
        self.raw.close()


class Database:
    """A running database with the fence table, a balance, and a ledger of deposits.

    A subclass provides:

        dialect                 the argument for `fence_sql`
        start(cleanup, fsync)   start the server, and set `url`
        connect(isolation)      return a new `Connection`
        has_waiters()           return whether a transaction is waiting for a lock

    Except for SQLite, which has no idle limit, it also provides:

        show_limit              the query for a connection's idle limit
        limit(seconds)          return that query's result for a limit of this length
    """

    def __init__(self, cleanup, fsync=False):
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory())
        self.start(cleanup, fsync)
        self.admin = wait_for(self.connect, self.dialect, timeout=STARTUP_TIMEOUT, ignore=ERRORS)
        cleanup.callback(self.admin.close)
        self.sql = self.admin.sql

        self.sql(table_sql(self.dialect))
        self.sql("CREATE TABLE account (id integer PRIMARY KEY, balance integer NOT NULL)")
        self.sql("CREATE TABLE ledger (amount integer NOT NULL)")
        self.sql("INSERT INTO account VALUES (1, 0)")

    def clear(self):
        self.sql("DELETE FROM fairlock_fence")
        self.sql("DELETE FROM ledger")
        self.sql("UPDATE account SET balance = 0")

    def totals(self):
        """Return the number of committed deposits, and how many of them the balance lacks."""
        deposits = self.sql("SELECT count(*) FROM ledger")
        balance = self.sql("SELECT balance FROM account")
        return {"deposits": deposits, "lost": deposits - balance}

    def fence(self):
        """Return the stored token of each key."""
        rows = self.admin.rows("SELECT name, token FROM fairlock_fence")
        return {bytes(name).decode(): token for name, token in rows}


class PostgreSQL(Database):
    dialect = "postgresql"
    show_limit = "SELECT current_setting('idle_in_transaction_session_timeout')"

    def start(self, cleanup, fsync):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        user = "postgres" if IS_ROOT else None  # PostgreSQL refuses to run as root.
        shutil.chown(self.directory, user or os.geteuid())
        options = {"user": user, "cwd": self.directory, "stdout": subprocess.DEVNULL}

        initdb = "-D . --no-sync --auth=trust --username=postgres --encoding=UTF8 --no-locale"
        subprocess.run([programs / "initdb", *initdb.split()], check=True, **options)

        port = reserve_port(cleanup)
        self.url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        settings = f"-D . -h 127.0.0.1 -p {port} -k {self.directory} --fsync={fsync}"
        settings += " --log_min_messages=panic --shared_preload_libraries=pg_stat_statements"
        command = [programs / "postgres", *settings.split()]
        spawn(cleanup, command, stop=signal.SIGQUIT, **options)

    def connect(self, isolation=None):
        connection = Connection(psycopg.connect(self.url, autocommit=True), "%s")
        if isolation:
            connection.sql(f"SET default_transaction_isolation = '{isolation}'")
        return connection

    def limit(self, seconds):
        """Not for whole minutes, which PostgreSQL shows in a larger unit."""
        return f"{seconds}s"

    def has_waiters(self, count=1):
        return self.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") >= count


class MariaDB(Database):
    dialect = "mysql"
    show_limit = "SELECT @@SESSION.wait_timeout"

    def start(self, cleanup, fsync):
        self.port = reserve_port(cleanup)
        self.url = f"mysql://root@127.0.0.1:{self.port}/test"
        self.start_server(cleanup, fsync)

    def start_server(self, cleanup, fsync):
        # Without grant tables, the server needs no installed data directory.
        Path(self.directory, "test").mkdir()
        settings = f"""
            --no-defaults --datadir={self.directory} --socket={self.directory}/socket
            --bind-address=127.0.0.1 --port={self.port} --skip-grant-tables --skip-name-resolve
            --log-error={self.directory}/log --character-set-server=utf8mb4
            --innodb-log-file-size=8M --innodb-flush-log-at-trx-commit={int(fsync)}
            {"" if fsync else "--debug-no-sync"} {"--user=root" if IS_ROOT else ""}
        """
        spawn(cleanup, ["mariadbd", *settings.split()], stderr=subprocess.DEVNULL)

    def connect(self, isolation=None):
        raw = pymysql.connect(
            host="127.0.0.1",
            port=self.port,
            user="root",
            database="test",
            autocommit=True,
            ssl_disabled=True,
        )
        connection = Connection(raw, "%s")
        if isolation:
            connection.sql(f"SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")
        return connection

    def limit(self, seconds):
        return seconds

    def has_waiters(self):
        [(_, waiters)] = self.admin.rows("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'")
        return int(waiters) > 0


class MySQL(MariaDB):
    def start_server(self, cleanup, fsync):
        Path(self.directory, "init.sql").write_text("CREATE DATABASE test;\n")
        settings = f"""
            --no-defaults --datadir={self.directory}/data --log-error={self.directory}/log
            --innodb-redo-log-capacity=8M --innodb-doublewrite=off --skip-log-bin
            --innodb-flush-log-at-trx-commit={int(fsync)} {"--user=root" if IS_ROOT else ""}
        """
        command = [os.environ["FENCING_MYSQLD"], *settings.split()]
        subprocess.run([*command, "--initialize-insecure"], check=True)

        settings = f"""
            --socket={self.directory}/socket --bind-address=127.0.0.1 --port={self.port}
            --mysqlx=off --init-file={self.directory}/init.sql
        """
        spawn(cleanup, [*command, *settings.split()])

    def has_waiters(self):
        return self.sql("SELECT count(*) FROM performance_schema.data_lock_waits") > 0


class SQLite(Database):
    dialect = "sqlite"

    def start(self, cleanup, fsync):
        self.path = f"{self.directory}/test.db"
        self.url = f"sqlite://{self.path}"
        self.fsync = fsync
        connection = self.connect()
        connection.sql("PRAGMA journal_mode = wal")
        connection.close()

    def connect(self, isolation=None):
        raw = sqlite3.connect(
            self.path, timeout=SQLITE_BUSY_TIMEOUT, isolation_level=None, check_same_thread=False
        )
        raw.execute(f"PRAGMA synchronous = {'full' if self.fsync else 'off'}")
        return Connection(raw, "?")

    def has_waiters(self):
        """SQLite's waiters poll and cannot be observed, so give them time to arrive."""
        time.sleep(0.1)
        return True


DATABASES = {"postgresql": PostgreSQL, "mariadb": MariaDB, "mysql": MySQL, "sqlite": SQLite}
