"""Tests the SQL of `fence_sql` at each isolation level, and the advice of docs/fencing.md."""

import contextlib
import os
import random
import time
from pathlib import Path

import psycopg
import pytest

from holders import LONG_LEASE, NAMESPACE, Stale
from polling import wait_for
from servers import ERRORS, table_sql

LEVELS = ["read committed", "repeatable read", "serializable"]
CONFIGURATIONS = [
    *(("postgresql", level) for level in LEVELS),
    *((name, level) for name in ("mariadb", "mysql") for level in ["read uncommitted", *LEVELS]),
    ("sqlite", None),
]
each_level = pytest.mark.parametrize(("db_name", "isolation"), CONFIGURATIONS)
GUIDE = Path("docs/fencing.md").read_text()
PRUNE = "DELETE FROM fairlock_fence WHERE token < ?"
# FAIRLOCK_SEED can be a range, of which only the first seed is used.
SEED = int(os.environ.get("FAIRLOCK_SEED", "0").partition("..")[0])
# Only ends a call that would otherwise block for much longer, in seconds.
TIMEOUT = 30
# The limits of a lock set.
MAX_KEYS = 1024
MAX_KEY_BYTES = 512


@each_level
def test_claim_rejects_earlier_holders(db, reference, isolation, key):
    slow = reference(isolation)
    fast = reference(isolation)
    slow.assume(key, token=1)
    fast.assume(key, token=2)

    balance = slow.load()
    newer = fast.load()
    with pytest.raises(Stale):
        slow.save(balance)

    # Repeating the earlier claim does not lower the stored token.
    slow.sql(slow.fence.claim)
    with pytest.raises(Stale):
        slow.save(balance)

    fast.save(newer)
    assert db.totals() == {"deposits": 1, "lost": 0}


@each_level
def test_claim_waits_for_an_open_transaction(db, reference, isolation, key, background):
    slow = reference(isolation)
    fast = reference(isolation)
    slow.assume(key, token=1)
    fast.assume(key, token=2)

    slow.begin()
    balance = slow.read()

    # A claim that did not wait would let `fast` read the balance before this deposit.
    loaded = background(fast.load)
    wait_for(lambda: loaded.done() or db.has_waiters())
    slow.write(balance)
    slow.commit()

    fast.save(loaded.result())
    assert db.totals() == {"deposits": 2, "lost": 0}


def test_check_fails_without_a_claim(db, reference, key):
    holder = reference()
    holder.lock(key)
    with pytest.raises(Stale):
        holder.check()

    # Some ORMs quote the statement in every error, so with this phrase in it, every error would
    # look like a stale token.
    assert "stale fencing token" not in holder.fence.check


@pytest.mark.dialects("mysql")
def test_check_fails_in_a_permissive_sql_mode(db, reference, key):
    """Without strict mode, MySQL turns many errors into warnings. The key is never claimed."""
    holder = reference()
    holder.sql("SET SESSION sql_mode = ''")
    holder.lock(key)
    with pytest.raises(Stale):
        holder.check()


@each_level
def test_table_without_a_unique_name_fails_closed(db, without_table, reference, isolation, key):
    db.sql(table_sql(db.dialect).replace(" PRIMARY KEY", ""))
    slow = reference(isolation)
    fast = reference(isolation)
    slow.assume(key, token=1)
    fast.assume(key, token=2)

    # PostgreSQL and SQLite reject the first claim. MySQL adds a row for each claim, which makes the
    # check of `save` fail.
    with pytest.raises(ERRORS, match="ON CONFLICT|more than 1 row"):
        balance = slow.load()
        fast.claim_once()
        slow.save(balance)


@pytest.mark.parametrize("db_name", ["postgresql", "mariadb"])
def test_check_fails_outside_a_transaction(db, reference, key):
    holder = reference()
    holder.lock(key)
    holder.claim_once()
    with pytest.raises(ERRORS, match="inside a transaction"):
        # PostgreSQL misses a statement that starts on a whole millisecond, so try several times.
        for _ in range(5):
            holder.sql(holder.fence.check)


def test_largest_set_with_hostile_keys(db, reference, client):
    # Each key has an SQL injection, the placeholders of several drivers, and binary bytes.
    keys = [b"%4d'); DROP TABLE ledger; --\\?%%s:\0\xff" % n for n in range(MAX_KEYS)]
    keys = [key.ljust(MAX_KEY_BYTES) for key in keys]
    holder = reference()

    with client.lock_all(keys) as lock:
        holder.fence = lock.fence_sql(db.dialect)
        holder.save(holder.load())
        rows = db.admin.rows("SELECT name, token FROM fairlock_fence")
        stored = {bytes(name): token for name, token in rows}
        assert stored == {key: lock.token_for(key) for key in keys}

        # The check covers even the last key.
        db.sql("UPDATE fairlock_fence SET token = token + 1 WHERE name = ?", keys[-1])
        with pytest.raises(Stale):
            holder.load()
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.dialects("postgresql", "mysql")
def test_other_keys_are_not_blocked(db, reference, key, background):
    # While InnoDB purges the deleted rows of earlier tests, it can give the holder a gap lock.
    db.sql("TRUNCATE TABLE fairlock_fence")
    holder = reference()
    holder.lock(key)
    holder.begin()

    # These keys sort on either side of the holder's, where a gap lock would block them.
    for neighbour in f"{key}:after", f"0{key}":
        deposited = background(reference().deposit, neighbour)
        deposited.result(timeout=TIMEOUT)
    holder.commit()


@pytest.mark.dialects("postgresql")
def test_grants_share_their_entries_in_pg_stat_statements(db, reference, key):
    db.sql("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    db.sql("SELECT pg_stat_statements_reset()")
    holder = reference()

    # The grants differ in key, token and lease, none of which may create an entry.
    grants = 19  # Arbitrary.
    for number in range(1, grants + 1):
        holder.lock(f"{key}:{number}", lease=number * 100)
        holder.load()

    statements = db.admin.rows("SELECT query, calls FROM pg_stat_statements")
    # All the grants share one entry for the claim, and one for the check.
    assert [calls for query, calls in statements if "fairlock_fence" in query] == [grants, grants]


@pytest.mark.dialects("postgresql", "mysql")
def test_stricter_idle_limit_is_kept(db, reference, key):
    # The connection's own limits in seconds, both far shorter than the lease.
    idle_limit = 50
    tcp_limit = 40
    holder = reference()
    if db.dialect == "postgresql":
        holder.sql(f"SET idle_in_transaction_session_timeout = '{idle_limit}s'")
        holder.sql(f"SET tcp_user_timeout = '{tcp_limit}s'")
    else:
        holder.sql(f"SET SESSION wait_timeout = {idle_limit}")

    holder.lock(key, lease=LONG_LEASE)
    holder.begin()
    assert holder.sql(db.show_limit) == db.limit(idle_limit)
    if db.dialect == "postgresql":
        assert holder.sql("SHOW tcp_user_timeout") == str(tcp_limit * 1000)  # In milliseconds.

    holder.commit()
    assert holder.sql(db.show_limit) == db.limit(idle_limit)


@pytest.mark.dialects("mysql")
def test_reset_undoes_repeated_checks(db, reference, key):
    holder = reference()
    before = holder.sql(db.show_limit)

    # `begin` runs the first check. The second must not save the lease as the original limit.
    lease = 45  # Below MySQL's default limit of 8 hours, so that the check applies it.
    holder.lock(key, lease=lease)
    holder.begin()
    holder.sql(holder.fence.check)
    assert holder.sql(db.show_limit) == lease

    # `commit` runs the reset, and a second one must be harmless.
    holder.commit()
    holder.sql(holder.fence.reset)
    assert holder.sql(db.show_limit) == before


@pytest.mark.dialects("postgresql")
def test_claim_gives_up_behind_a_holder_in_copy(db, reference, key):
    """The idle limit does not end a COPY, so the claim needs a timeout of its own."""
    paused = reference()
    successor = reference()
    paused.lock(key, lease=1)
    paused.begin()

    # These make the kernel end the connection if the holder's host is gone. Each is a quarter of
    # the lease, rounded up to seconds.
    assert paused.sql("SHOW tcp_keepalives_idle") == "1"
    assert paused.sql("SHOW tcp_keepalives_interval") == "1"

    with paused.connection.raw.cursor().copy("COPY ledger FROM STDIN"):
        # The claim waits for the longer of this lease and the core's MIN_CLAIM_WAIT_SECONDS, 10 s.
        successor.lock(key, lease=1)
        with pytest.raises(psycopg.errors.LockNotAvailable, match="fairlock_fence"):
            successor.load()

    # The timeout has not leaked, and the claim succeeds once the transaction has ended.
    paused.rollback()
    assert successor.sql("SHOW lock_timeout") == "0"
    successor.save(successor.load())


@pytest.mark.dialects("postgresql")
def test_documented_privileges_are_enough(db, reference, key):
    unwrapped_guide = " ".join(GUIDE.split())
    assert "privileges `SELECT`, `INSERT` and `UPDATE` on the table" in unwrapped_guide

    db.sql("CREATE ROLE application")
    db.sql("GRANT SELECT, INSERT, UPDATE ON fairlock_fence TO application")

    holder = reference()
    holder.sql("SET ROLE application")
    holder.lock(key)
    holder.begin()
    holder.commit()


@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "sqlite"])
def test_guide_has_the_table(dialect):
    assert table_sql(dialect) in GUIDE


@pytest.mark.dialects("postgresql")
def test_pause_during_a_large_result_does_not_block_forever(db, reference, key, background):
    """The server waits to send the result, so the transaction is not idle.

    Only `tcp_user_timeout` ends it, which the check sets to the lease.
    """
    paused = reference()
    paused.lock(key, lease=1)  # Gives the shortest possible timeout.
    paused.begin()
    paused.write(balance=0)

    # A gigabyte, which is far more than the buffers of the sockets hold.
    query = b"SELECT repeat('x', 1000000) FROM generate_series(1, 1000)"
    paused.connection.raw.pgconn.send_query(query)

    successor = reference()
    deposited = background(successor.deposit, key)
    deposited.result(timeout=TIMEOUT)

    assert db.totals() == {"deposits": 1, "lost": 0}
    assert successor.sql("SHOW tcp_user_timeout") == "0"  # The fence's setting has not leaked.


class RandomHolder:
    """Makes deposits with random tokens, pauses and rollbacks. Its times are empirical."""

    PAUSES = [0, 0, 0.001, 0.004]  # In seconds.
    COMMIT_PROBABILITY = 0.8
    MAX_CLOCK_SKEW_MS = 20
    BACKOFF_STEP = 0.02  # In seconds.
    # A token is a time followed by the number of its attempt, which makes it unique.
    MAX_ATTEMPTS = 1_000_000

    def __init__(self, holder, rng, fenced):
        self.holder = holder
        self.rng = rng
        self.fenced = fenced

    def run(self, key, attempts, deposited, target):
        """Try to deposit once for each number in `attempts`, until `deposited` has `target` items.

        All holders share the list `deposited`, and add the numbers of their successful attempts.
        """
        backoff = 0
        for attempt in attempts:
            if len(deposited) >= target:
                return

            # Tokens follow the clock only roughly, like those of two active nodes.
            now_ms = time.monotonic_ns() // 1_000_000
            clock_ms = now_ms + self.rng.randrange(self.MAX_CLOCK_SKEW_MS)
            self.holder.assume(key, clock_ms * self.MAX_ATTEMPTS + attempt)
            try:
                self.deposit()
                deposited.append(attempt)
                backoff = 0
            except Stale:
                pass
            except ERRORS as error:
                is_conflict = "serialize" in str(error) or "Deadlock" in str(error)
                assert is_conflict, error
                self.holder.rollback()

            # Without backoff, the holders would rarely let each other finish.
            backoff += self.BACKOFF_STEP
            time.sleep(self.rng.uniform(0, backoff))

    def deposit(self):
        # The balance is used even if the transaction that read it is rolled back.
        self.begin()
        balance = self.holder.read()
        self.pause()
        self.end(commits=self.decide_to_commit())

        # Repeat the write until its transaction commits.
        commits = False
        while not commits:
            self.begin()
            self.holder.write(balance)
            self.pause()
            commits = self.decide_to_commit()
            self.end(commits)

    def begin(self):
        if self.fenced:
            self.holder.claim_once()
            self.pause()
            self.holder.check()
        else:
            self.holder.begin(fenced=False)

    def end(self, commits):
        if commits:
            self.holder.commit()
        else:
            self.holder.rollback()
        self.pause()

    def decide_to_commit(self):
        return self.rng.random() < self.COMMIT_PROBABILITY

    def pause(self):
        time.sleep(self.rng.choice(self.PAUSES))


@each_level
@pytest.mark.parametrize("fenced", [True, False], ids=["fenced", "control"])
def test_random_interleavings_lose_updates_only_without_the_fence(
    db, reference, isolation, key, background, fenced
):
    """The holders overlap all the time, with tokens that are unique but not in order."""
    print(f"FAIRLOCK_SEED={SEED}")
    holder_count = 4
    target = 30  # Enough deposits that, in practice, the control always loses one.
    holders = [
        RandomHolder(reference(isolation), random.Random(f"{SEED} {index}"), fenced)
        for index in range(holder_count)
    ]

    deposited = []
    runs = []
    for index, holder in enumerate(holders):
        attempts = range(index, RandomHolder.MAX_ATTEMPTS, holder_count)
        runs.append(background(holder.run, key, attempts, deposited, target))
    for run in runs:
        run.result()

    totals = db.totals()
    print(totals)
    assert totals["deposits"] == len(deposited) >= target
    if fenced:
        assert totals["lost"] == 0
    else:
        assert totals["lost"] > 0


@pytest.mark.dialects("mysql")
def test_control_read_before_the_lock_loses_an_update(db, reference, key):
    """The first read's snapshot hides later commits. The helpers refuse such a transaction."""
    early = reference()
    early.begin(fenced=False)
    early.read()

    reference().deposit(key, fenced=False)
    early.lock(key)
    early.write(early.read())
    early.commit()

    assert db.totals() == {"deposits": 2, "lost": 1}


@pytest.mark.dialects("postgresql", "mysql")
def test_control_release_during_a_slow_commit_loses_an_update(
    db, reference, key, commit_gate, background
):
    """The control for `test_disconnect_during_a_slow_commit` in test_helpers.py."""
    slow = reference()
    fast = reference()
    slow.lock(key)
    slow.begin(fenced=False)
    slow.write(slow.read())

    # The holder releases its lock during its commit, so the successor reads the old balance.
    with commit_gate():
        committed = background(slow.commit)
        slow.release()
        fast.lock(key)
        balance = fast.read()
    committed.result()

    fast.save(balance, fenced=False)
    assert db.totals() == {"deposits": 2, "lost": 1}


@pytest.mark.dialects("postgresql", "mysql")
def test_row_lock_is_enough_within_one_transaction(db, reference, background):
    holder_count = 4
    deposits_each = 20

    def run(holder):
        for _ in range(deposits_each):
            holder.begin(fenced=False)
            balance = holder.sql("SELECT balance FROM account WHERE id = 1 FOR UPDATE")
            holder.write(balance)
            holder.commit()

    futures = [background(run, reference()) for _ in range(holder_count)]
    for future in futures:
        future.result()

    assert db.totals() == {"deposits": holder_count * deposits_each, "lost": 0}


@pytest.mark.parametrize("cutoff", ["old", "recent"])
def test_pruning_does_not_readmit_a_holder(db, reference, key, cutoff):
    assert PRUNE in GUIDE

    finished = reference()
    slow = reference()
    fast = reference()

    # One key is no longer in use. On the other, `fast` overtakes `slow`.
    finished.assume("finished", token=1)
    finished.load()
    slow.assume(key, token=10)
    balance = slow.load()
    fast.assume(key, token=11)
    fast.save(fast.load())

    # The old cutoff removes only token 1, and the recent one also token 11.
    db.sql(PRUNE, 5 if cutoff == "old" else 12)
    assert NAMESPACE + "finished" not in db.fence()

    with pytest.raises(Stale):
        slow.save(balance)

    # Pruning the row of the current holder rejects that too.
    with pytest.raises(Stale) if cutoff == "recent" else contextlib.nullcontext():
        fast.load()
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_emptying_the_table_admits_a_cluster_with_lower_tokens(db, reference, nodes, key):
    reference().deposit(key)

    # The node with lower tokens stands in for the new cluster.
    moved = reference(client=nodes.lower.client)
    moved.lock(key)
    with pytest.raises(Stale):
        moved.load()

    # A grant claims only once, so the holder needs a new one.
    db.sql("DELETE FROM fairlock_fence")
    moved.release()
    moved.lock(key)
    moved.save(moved.load())
    assert db.totals() == {"deposits": 2, "lost": 0}
