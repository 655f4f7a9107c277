"""Two kinds of lock holder with the same methods: a helper in a worker, and the guide's SQL.

A worker is a program in workers/. It has one fairlock client, configured by FAIRLOCK_SERVERS and
FAIRLOCK_NAMESPACE, and at most one connection to the database whose URL is its last argument. It
prints `ready`, and answers each line of input with `ok [VALUE]`, `stale` or `error MESSAGE`.

    lock KEY[,KEY] LEASE_MS [shared]   acquire without renewal, and answer with the token
    release                            succeeds even if the lock was lost
    begin [plain]                      enter and stay in a fenced transaction, or an ordinary one
    sql STATEMENT                      run it in that transaction, or else in autocommit mode, and
                                       answer with the first column of the first row
    commit, rollback                   leave the transaction normally, or by raising an error
    cancel                             leave it normally, but abandon the helper 100 ms later, as a
                                       disconnected caller would, and release the lock
"""

import math
import os
import select
import subprocess

from fence_sql import SQL

NAMESPACE = "app/"
# Outlasts any test, in seconds.
LONG_LEASE = 600
# Only ends a worker that hangs.
TIMEOUT = 60


class Stale(Exception):
    """The database has a later holder's token."""


class WorkerError(Exception):
    """The worker answered with `error`."""


class Holder:
    """A deposit reads the balance, and later writes it back with an entry in the ledger."""

    def read(self):
        return int(self.sql("SELECT balance FROM account WHERE id = 1"))

    def write(self, balance):
        self.sql(f"UPDATE account SET balance = {balance + 1} WHERE id = 1")
        self.sql("INSERT INTO ledger VALUES (1)")

    def load(self, fenced=True):
        self.begin(fenced)
        balance = self.read()
        self.commit()
        return balance

    def save(self, balance, fenced=True):
        self.begin(fenced)
        self.write(balance)
        self.commit()

    def deposit(self, key, fenced=True):
        self.lock(key)
        self.save(self.load(fenced), fenced)
        self.release()


class Worker(Holder):
    def __init__(self, command, server):
        self.process = subprocess.Popen(
            command,
            env=os.environ | {"FAIRLOCK_SERVERS": server, "FAIRLOCK_NAMESPACE": NAMESPACE},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def receive(self):
        assert select.select([self.process.stdout], [], [], TIMEOUT)[0], "the worker hangs"
        return self.process.stdout.readline().decode().strip()

    def call(self, command):
        self.process.stdin.write(f"{command}\n".encode())
        reply = self.receive()
        print(f"{command} -> {reply}")
        status, _, value = reply.partition(" ")
        if status == "stale":
            raise Stale
        if status == "error":
            raise WorkerError(value)
        assert status == "ok", reply or "the worker exited"
        return value

    def lock(self, keys, lease=LONG_LEASE, shared=False):
        return self.call(f"lock {keys} {round(lease * 1000)}{' shared' if shared else ''}")

    def release(self):
        self.call("release")

    def begin(self, fenced=True):
        self.call("begin" if fenced else "begin plain")

    def sql(self, statement):
        return self.call(f"sql {statement}")

    def commit(self):
        self.call("commit")

    def rollback(self):
        self.call("rollback")

    def cancel(self):
        self.call("cancel")

    def close(self):
        with self.process:
            self.process.kill()


class Reference(Holder):
    """Follows "The SQL" in docs/fencing.md. Its client has no namespace."""

    def __init__(self, database, client, isolation=None):
        self.database = database
        self.client = client
        self.statements = SQL[database.dialect]
        self.connection = database.connect(isolation)
        self.sql = self.connection.sql
        self.close = self.connection.close
        self.limited = False

    def lock(self, key, lease=LONG_LEASE):
        token = self.client.acquire(NAMESPACE + key, lease=lease).detach()
        self.assume(key, token, lease)
        return token

    def assume(self, key, token, lease=LONG_LEASE):
        """Act as the holder of a token, without asking a server."""
        self.row = ((NAMESPACE + key).encode(), token)
        self.lease = lease

    def release(self):
        name, token = self.row
        self.client.release(name.decode(), token)

    def begin(self, fenced=True):
        if fenced:
            self.claim()
            self.check()
        else:
            self.sql("BEGIN")

    def claim(self):
        self.begin_with_limit()
        self.sql(self.statements["claim"], *self.row)
        self.commit()

    def check(self):
        self.begin_with_limit()
        if self.sql(self.statements["check"], *self.row) is None:
            self.rollback()
            raise Stale

    def begin_with_limit(self):
        self.sql("BEGIN")
        if "limit" in self.statements:
            self.sql(self.statements["limit"], self.database.limit(math.ceil(self.lease)))
            self.limited = True

    def commit(self):
        self.end("COMMIT")

    def rollback(self):
        self.end("ROLLBACK")

    def end(self, statement):
        self.sql(statement)
        if self.limited and "reset" in self.statements:
            self.sql(self.statements["reset"])
        self.limited = False
