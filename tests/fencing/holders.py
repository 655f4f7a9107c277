"""Two kinds of lock holder with the same methods: a worker, and the core's SQL on its own.

A worker is a program in workers/. It has one fairlock client, configured by FAIRLOCK_SERVERS and
FAIRLOCK_NAMESPACE, and at most one connection to the database whose URL is its last argument. It
prints `ready`, and answers each line of input with `ok [VALUE]`, `stale MESSAGE` or
`error MESSAGE`.

    lock KEY[,KEY] LEASE_MS [shared]   acquire without renewal, and answer with the token
    release                            succeeds even if the lock was lost
    lost                               wait for the notification of a loss, which the worker has
                                       awaited since `lock`, and answer with its reason
    begin [plain]                      enter and stay in a fenced transaction, or an ordinary one
    sql STATEMENT                      run it in that transaction, or else in autocommit mode, and
                                       answer with the first column of the first row
    commit, rollback                   leave the transaction normally, or by raising an error
    cancel                             leave it normally, but cancel the helper 100 ms later, as a
                                       disconnected caller would, and release the lock

Some workers have further commands, which only the tests of their own libraries use.
"""

import dataclasses
import os
import select
import subprocess
import uuid

from servers import ERRORS

NAMESPACE = "app/"
# Outlasts any test, in seconds.
LONG_LEASE = 600
# Seconds to wait for a worker's reply. Generous, so that only a worker that hangs exceeds it.
TIMEOUT = 60


class Stale(Exception):
    """The database has a later holder's token."""


class WorkerError(Exception):
    """The worker answered with `error`."""


class Holder:
    """Makes deposits of 1. Each reads the balance, and later stores the sum and a ledger entry.

    An update was lost if the ledger has more entries than the balance accounts for.
    """

    def read(self):
        return int(self.sql("SELECT balance FROM account WHERE id = 1"))

    def write(self, balance):
        """Deposit 1 on top of `balance`, which the caller has read earlier."""
        self.sql(f"UPDATE account SET balance = {balance + 1} WHERE id = 1")
        self.sql("INSERT INTO ledger VALUES (1)")

    def load(self, fenced=True):
        """Like `read`, in a transaction of its own."""
        self.begin(fenced)
        balance = self.read()
        self.commit()
        return balance

    def save(self, balance, fenced=True):
        """Like `write`, in a transaction of its own."""
        self.begin(fenced)
        self.write(balance)
        self.commit()

    def deposit(self, key, fenced=True):
        self.lock(key)
        balance = self.load(fenced)
        self.save(balance, fenced)
        self.release()


class Worker(Holder):
    """Sends each operation to a worker process, as a command."""

    def __init__(self, command, server):
        self.process = subprocess.Popen(
            command,
            env=os.environ | {"FAIRLOCK_SERVERS": server, "FAIRLOCK_NAMESPACE": NAMESPACE},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def receive(self):
        readable, _, _ = select.select([self.process.stdout], [], [], TIMEOUT)
        assert readable, "the worker hangs"
        return self.process.stdout.readline().decode().strip()

    def call(self, command):
        """Send a command and return its value. Raise `Stale` or `WorkerError` if it fails."""
        self.process.stdin.write(f"{command}\n".encode())
        reply = self.receive()
        print(f"{command} -> {reply}")

        status, _, value = reply.partition(" ")
        if status == "stale":
            raise Stale(value)
        if status == "error":
            raise WorkerError(value)
        assert status == "ok", reply or "the worker exited"
        return value

    def lock(self, keys, lease=LONG_LEASE, shared=False):
        command = f"lock {keys} {round(lease * 1000)}"
        return self.call(f"{command} shared" if shared else command)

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
    """Follows "Any driver or ORM" in docs/fencing.md.

    Its client has no namespace, so it prefixes each key with that of the workers.
    """

    def __init__(self, database, client, isolation=None):
        self.dialect = database.dialect
        self.client = client
        self.connection = database.connect(isolation)
        self.sql = self.connection.sql
        self.close = self.connection.close
        self.key = None
        self.token = None
        self.fence = None
        self.is_claimed = False

    def lock(self, key, lease=LONG_LEASE):
        lock = self.client.acquire(NAMESPACE + key, lease=lease)
        self.fence = lock.fence_sql(self.dialect)
        self.is_claimed = False

        # A detached lock is never renewed or reported as lost, like that of a paused process.
        self.key = lock.key
        self.token = lock.detach()
        return self.token

    def assume(self, key, token):
        """Act as the holder of a token that no server has granted."""
        # Only a held lock has statements, so take those of a spare key and edit them.
        with self.client.lock(str(uuid.uuid4()), lease=LONG_LEASE) as lock:
            template = lock.fence_sql(self.dialect)

        def rewrite(statement):
            statement = statement.replace(str(lock.token), str(token))
            return statement.replace(lock.key_bytes.hex(), (NAMESPACE + key).encode().hex())

        claim = rewrite(template.claim)
        check = rewrite(template.check)
        self.fence = dataclasses.replace(template, claim=claim, check=check)
        self.is_claimed = False

    def release(self):
        self.client.release(self.key, self.token)

    def begin(self, fenced=True):
        if fenced:
            self.claim_once()
            self.check()
        else:
            self.sql("BEGIN")

    def claim_once(self):
        if not self.is_claimed:
            self.sql(self.fence.claim)
            self.is_claimed = True

    def check(self):
        """Begin a transaction and check the token. If it is stale, roll back and raise `Stale`."""
        self.sql("BEGIN")
        try:
            self.sql(self.fence.check)
        except ERRORS as error:
            if "stale fencing token" not in str(error):
                raise
            self.rollback()
            raise Stale from error

    def commit(self):
        self.end("COMMIT")

    def rollback(self):
        self.end("ROLLBACK")

    def end(self, statement):
        self.sql(statement)
        if self.fence and self.fence.reset:
            self.sql(self.fence.reset)
