"""Runs every language's helper through the hazards, against a rival that runs the core's SQL.

A test with `fenced=False` is a control: the same steps in ordinary transactions lose an update.
The `slow` holder is the one that loses its lock, and the `fast` one is its successor.
"""

import contextlib
import math
import re

import pytest

from holders import NAMESPACE, Stale, WorkerError
from polling import wait_for
from servers import table_sql

with_control = pytest.mark.parametrize("fenced", [True, False], ids=["fenced", "control"])
with_idle_limit = pytest.mark.dialects("postgresql", "mysql")


def refused_if(fenced):
    """Expect a stale token, except in a control."""
    return pytest.raises(Stale) if fenced else contextlib.nullcontext()


def overtake(slow, balance, fast, key, fenced):
    """`slow` has read the balance. `fast` acquires the key and reads it too, then both write."""
    fast.lock(key)
    newer = fast.load(fenced)

    # The successor has only read so far, which must be enough.
    with refused_if(fenced):
        slow.save(balance, fenced)
    fast.save(newer, fenced)

    fast.release()
    slow.release()


@with_control
def test_holder_that_pauses_past_its_lease_is_refused(db, worker, reference, key, fenced):
    """The rival's acquire waits until the worker's short lease has expired."""
    worker.lock(key, lease=0.2)
    balance = worker.load(fenced)
    overtake(worker, balance, reference(), key, fenced)

    # The refused deposit succeeds with a new grant.
    if fenced:
        worker.deposit(key)
    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}


@with_control
def test_holder_that_is_replaced_by_force_is_refused(
    db, worker, reference, key, force_release, fenced
):
    for slow, fast in (worker, reference()), (reference(), worker):
        slow.lock(key)
        balance = slow.load(fenced)

        assert force_release(key)
        overtake(slow, balance, fast, key, fenced)

        # The refused deposit succeeds with a new grant.
        if fenced:
            slow.deposit(key)

    # In each of the two rounds, both holders deposit, and the control loses one update.
    assert db.totals() == {"deposits": 4, "lost": 0 if fenced else 2}


@with_control
def test_split_brain_on_the_lower_side(db, worker, reference, nodes, key, fenced):
    """The worker's node issues lower tokens than the rival's, and both grant the key."""
    higher = reference(client=nodes.higher.client)
    worker.lock(key)
    balance = worker.load(fenced)
    overtake(worker, balance, higher, key, fenced)

    # A new grant does not help this side, but the other side makes progress.
    worker.lock(key)
    with refused_if(fenced):
        worker.load(fenced)
    worker.release()

    if fenced:
        higher.deposit(key)
    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}


@with_control
def test_split_brain_on_the_higher_side(db, worker, reference, nodes, key, fenced):
    """The rival gets the later grant but the lower token, so it cannot displace the worker."""
    lower = reference(client=nodes.lower.client)
    token = int(worker.lock(key))
    balance = worker.load(fenced)

    rival_token = lower.lock(key)
    assert rival_token < token
    with refused_if(fenced):
        lower.save(lower.load(fenced), fenced)

    worker.save(balance, fenced)
    worker.release()
    assert db.totals() == ({"deposits": 1, "lost": 0} if fenced else {"deposits": 2, "lost": 1})


@with_control
def test_successor_waits_for_an_open_transaction(
    db, worker, reference, key, force_release, background, fenced
):
    """Otherwise the successor would read the balance before the former holder's commit."""
    for slow, fast in (worker, reference()), (reference(), worker):
        slow.lock(key)
        slow.begin(fenced)
        slow.write(slow.read())

        # The snapshot of this read before the lock must not reach the successor's transaction.
        fast.read()

        assert force_release(key)
        fast.lock(key)

        if fenced:
            # The successor's claim waits for the commit, so its read includes that deposit.
            begun = background(fast.begin)
            wait_for(lambda: begun.done() or db.has_waiters())
            slow.commit()
            begun.result()
            fast.write(fast.read())
            fast.commit()
        else:
            # Nothing delays the successor's read, so its write overwrites that deposit.
            balance = fast.read()
            slow.commit()
            fast.save(balance, fenced)

        fast.release()
        slow.release()

    # In each of the two rounds, both holders deposit, and the control loses one update.
    assert db.totals() == {"deposits": 4, "lost": 0 if fenced else 2}


@with_idle_limit
def test_disconnect_during_a_slow_commit(db, worker, reference, key, commit_gate, background):
    """A cancelled holder releases its lock during its commit, which the successor must wait for.

    The control is in test_sql.py, because some drivers abort a commit that is cancelled.
    """
    limit = worker.sql(db.show_limit)
    worker.lock(key)
    worker.begin()
    worker.write(worker.read())

    successor = reference()
    with commit_gate():
        worker.cancel()
        successor.lock(key)
        loaded = background(successor.load)

        # Wait for two waiters: the commit at the gate, and the successor behind it. On MySQL and
        # MariaDB, the gate itself blocks the successor.
        if db.dialect == "postgresql":
            wait_for(lambda: loaded.done() or db.has_waiters(count=2))

    successor.save(loaded.result())
    successor.release()

    # The worker is still usable. Its cancelled commit may or may not have been stored.
    worker.deposit(key)
    assert db.totals() in ({"deposits": 2, "lost": 0}, {"deposits": 3, "lost": 0})
    assert worker.sql(db.show_limit) == limit


@with_idle_limit
def test_idle_limit_ends_a_paused_transaction(db, worker, reference, key):
    worker.lock(key, lease=1)  # Gives the shortest possible idle limit.
    worker.begin()
    worker.write(balance=0)

    # The rival's claim waits until the idle limit ends the worker's transaction.
    reference().deposit(key)

    # Each driver has its own error for a closed connection.
    with pytest.raises(WorkerError):
        worker.commit()
    worker.release()

    worker.deposit(key)
    assert db.totals() == {"deposits": 2, "lost": 0}


def test_rollback_keeps_the_claim_and_allows_a_retry(db, worker, reference, key, force_release):
    earlier = reference()
    earlier.lock(key)
    balance = earlier.load()
    assert force_release(key)

    # The worker's first transaction claims the key, and then rolls back.
    worker.lock(key)
    worker.begin()
    worker.write(worker.read())
    worker.rollback()
    assert db.totals()["deposits"] == 0

    # The claim has survived the rollback.
    with pytest.raises(Stale):
        earlier.save(balance)

    worker.save(worker.load())
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.dialects("mysql")
def test_writes_after_a_swallowed_deadlock_are_rolled_back(
    db, worker, reference, key, force_release, deadlock
):
    worker.lock(key)
    worker.begin()
    balance = worker.read()

    # The deadlock ends the transaction, so nothing holds back a successor any more.
    deadlock(worker.sql)
    assert force_release(key)
    reference().deposit(key)

    worker.write(balance)
    with pytest.raises(WorkerError, match="ended early"):
        worker.commit()
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.dialects("mysql")
def test_error_after_ddl_names_it(db, worker, key):
    """On MySQL, DDL commits the transaction, which the application may not expect."""
    worker.lock(key)
    worker.begin()
    worker.sql("TRUNCATE ledger")
    worker.write(balance=0)

    with pytest.raises(WorkerError, match="TRUNCATE or other DDL"):
        worker.commit()
    worker.release()
    assert db.totals()["deposits"] == 0


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK"])
def test_ending_the_transaction_in_the_body_is_an_error(db, worker, key, statement):
    worker.lock(key)
    worker.begin()

    # A helper may notice at any of these steps.
    with pytest.raises(WorkerError, match="ended early"):
        worker.sql(statement)
        worker.sql("BEGIN")
        worker.write(balance=0)
        worker.commit()

    worker.release()
    worker.deposit(key)
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_grant_claims_only_once(db, worker, reference, key, force_release):
    """A second claim would readmit the holder after its successor's row was pruned."""
    worker.lock(key)
    balance = worker.load()

    assert force_release(key)
    reference().deposit(key)
    db.sql("DELETE FROM fairlock_fence")

    with pytest.raises(Stale):
        worker.save(balance)
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_stale_token_of_a_held_lock_suggests_another_server(db, worker, reference, key):
    foreign = reference()
    foreign.assume(key, 1 << 62)  # Higher than any token of this cluster.
    foreign.load()

    worker.lock(key)
    with pytest.raises(Stale, match="stale fencing token .* tokens from another server"):
        worker.begin()
    worker.release()


def test_stale_token_loses_the_lock_but_keeps_the_key(db, worker, client, key):
    worker.lock(key)
    worker.load()

    db.sql("UPDATE fairlock_fence SET token = token + 1")
    with pytest.raises(Stale):
        worker.begin()
    assert worker.call("lost").lower() == "taken"
    assert client.locked(NAMESPACE + key)

    # The stale token does not release the key. The holder still has to.
    worker.release()
    wait_for(lambda: not client.locked(NAMESPACE + key))


@with_idle_limit
def test_claim_that_times_out_explains_the_wait(db, worker, reference, key, force_release):
    stuck = reference()
    stuck.lock(key)
    stuck.begin()
    assert force_release(key)

    # The shortest timeouts: 1 ms in PostgreSQL, and 1 s in MySQL.
    setting = "lock_timeout" if db.dialect == "postgresql" else "innodb_lock_wait_timeout"
    worker.sql(f"SET SESSION {setting} = 1")
    worker.lock(key)
    with pytest.raises(WorkerError, match="another holder's open transaction"):
        worker.begin()

    # The same grant can claim the key once that transaction has ended.
    worker.sql(f"SET SESSION {setting} = DEFAULT")
    stuck.commit()
    worker.save(worker.load())
    worker.release()


@pytest.mark.dialects("postgresql")
def test_fencing_adds_at_most_two_statements_and_one_claim(db, worker, key):
    ordinary = 4  # BEGIN, SELECT, UPDATE and COMMIT.
    fenced = ordinary + 2  # The check of the token, and the test that the transaction is intact.
    db.sql("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    worker.lock(key)

    # The first transaction also claims the key.
    for limit in fenced + 1, fenced:
        db.sql("SELECT pg_stat_statements_reset()")
        worker.begin()
        balance = worker.read()
        worker.sql(f"UPDATE account SET balance = {balance}")
        worker.commit()

        statements = db.admin.rows("SELECT query, calls FROM pg_stat_statements")
        executed = sum(calls for query, calls in statements if "pg_stat" not in query)
        assert 0 < executed <= limit

    worker.release()


def test_lost_lock_without_a_successor_commits(db, worker, key, force_release):
    worker.lock(key)
    balance = worker.load()

    # Wait until the client knows of the loss, because only then could its helper refuse the lock.
    assert force_release(key)
    worker.call("lost")

    worker.save(balance)
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


@with_idle_limit
def test_idle_limit_is_the_lease_and_does_not_leak(db, worker, key):
    before = worker.sql(db.show_limit)
    lease = 44.2  # Rounding down, or to the nearest second, would give another limit.
    worker.lock(key, lease=lease)

    # The limit is rounded up to whole seconds, and ends with the transaction.
    for leave in worker.commit, worker.rollback:
        worker.begin()
        assert worker.sql(db.show_limit) == str(db.limit(math.ceil(lease)))
        leave()
        assert worker.sql(db.show_limit) == before

    # A failed check does not leave it behind either.
    db.sql("UPDATE fairlock_fence SET token = token + 1")
    with pytest.raises(Stale):
        worker.begin()
    assert worker.sql(db.show_limit) == before
    worker.release()

    # The connection is in autocommit mode again.
    worker.write(balance=0)
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_missing_table_error_has_the_statement(db, worker, key, without_table):
    table = table_sql(db.dialect)
    worker.lock(key)
    with pytest.raises(WorkerError, match=re.escape(table)):
        worker.begin()

    # The failure leaves the connection's idle limit at the default.
    if db.dialect != "sqlite":
        assert worker.sql(db.show_limit) == str(db.sql(db.show_limit))

    # The same grant works once the table exists.
    db.sql(table)
    worker.save(worker.load())
    worker.release()


def test_table_without_a_unique_name_is_refused(db, worker, key, without_table):
    """MySQL accepts the claim, so it can only refuse the table once a key has two rows."""
    table = table_sql(db.dialect)
    db.sql(table.replace(" PRIMARY KEY", ""))
    if db.dialect == "mysql":
        worker.deposit(key)

    worker.lock(key)
    with pytest.raises(WorkerError, match=f"not unique.*{re.escape(table)}"):
        worker.load()
    worker.release()

    # The remedy in the error message works.
    db.sql("DROP TABLE fairlock_fence")
    db.sql(table)
    # An SQLite connection keeps the old schema until it runs a statement.
    worker.sql("SELECT count(*) FROM fairlock_fence")
    worker.deposit(key)


def test_row_has_the_namespace_and_the_exact_token(db, worker, key):
    # Characters that a case-insensitive column or careless quoting would change.
    key += "É'\\x41"
    token = int(worker.lock(key))
    worker.load()
    worker.release()
    assert db.fence() == {NAMESPACE + key: token}


def test_every_key_of_a_set_is_fenced(db, worker, reference, key, force_release):
    """A successor on either key makes the whole set stale."""
    keys = [f"{key}:b", f"{key}:a"]
    for taken in keys:
        worker.lock(",".join(keys))
        balance = worker.load()
        assert db.fence().keys() == {NAMESPACE + name for name in keys}

        assert force_release(taken)
        overtake(worker, balance, reference(), taken, fenced=True)

    # In each of the two rounds, only the successor deposits.
    assert db.totals() == {"deposits": 2, "lost": 0}


@pytest.mark.dialects("postgresql")
def test_shared_lock_is_refused(db, worker, key):
    worker.lock(key, shared=True)
    with pytest.raises(WorkerError, match="shared|exclusive"):
        worker.begin()
    worker.release()
    assert db.fence() == {}


@pytest.mark.dialects("postgresql")
def test_two_languages_fence_each_other(db, worker_name, worker, workers, key, force_release):
    other = workers("node" if worker_name.startswith("python") else "python-dbapi")
    for slow, fast in (worker, other), (other, worker):
        slow.lock(key)
        balance = slow.load()

        assert force_release(key)
        overtake(slow, balance, fast, key, fenced=True)

    # In each of the two rounds, only the successor deposits.
    assert db.totals() == {"deposits": 2, "lost": 0}
