"""Tests the SQL of docs/fencing.md at each isolation level, and the guide's advice."""

import contextlib
import os
import random
import time

import pytest

from fence_sql import SQL
from holders import NAMESPACE, Stale
from polling import wait_for
from servers import ERRORS

LEVELS = ["read committed", "repeatable read", "serializable"]
CONFIGURATIONS = [
    *(("postgresql", level) for level in LEVELS),
    *(("mysql", level) for level in ["read uncommitted", *LEVELS]),
    ("sqlite", None),
]
each_level = pytest.mark.parametrize(("dialect", "isolation"), CONFIGURATIONS)
SEED = int(os.environ.get("FAIRLOCK_SEED", "0").partition("..")[0])


@each_level
def test_claim_rejects_earlier_holders(db, reference, isolation, key):
    slow, fast = reference(isolation), reference(isolation)
    slow.assume(key, 1)
    fast.assume(key, 2)
    balance = slow.load()
    slow.claim()
    newer = fast.load()
    # Neither the second half of a call nor a new call succeeds.
    for step in slow.check, lambda: slow.save(balance):
        with pytest.raises(Stale):
            step()
    fast.save(newer)
    assert db.totals() == {"deposits": 1, "lost": 0}


@each_level
def test_claim_waits_for_an_open_transaction(db, reference, isolation, key, background):
    slow, fast = reference(isolation), reference(isolation)
    slow.assume(key, 1)
    fast.assume(key, 2)
    slow.begin()
    balance = slow.read()
    loaded = background(fast.load)
    wait_for(lambda: loaded.done() or db.has_waiters())
    slow.write(balance)
    slow.commit()
    fast.save(loaded.result())
    assert db.totals() == {"deposits": 2, "lost": 0}


@pytest.mark.dialects("postgresql")
def test_pause_during_a_large_result_blocks_for_one_lease(db, reference, key, background):
    """The server waits to send the result, so the transaction is not idle."""
    paused = reference()
    paused.lock(key, lease=1)
    paused.begin()
    paused.write(0)
    query = b"SELECT repeat('x', 1000000) FROM generate_series(1, 1000)"
    paused.connection.raw.pgconn.send_query(query)
    successor = reference()
    background(successor.deposit, key).result(timeout=30)
    assert db.totals() == {"deposits": 1, "lost": 0}
    assert successor.sql("SHOW tcp_user_timeout") == "0"


@each_level
@pytest.mark.parametrize("fenced", [True, False], ids=["fenced", "control"])
def test_random_interleavings(db, reference, isolation, key, background, fenced):
    """Four holders overlap all the time, with tokens that are unique but not in order."""
    print(f"FAIRLOCK_SEED={SEED}")
    holders = [reference(isolation) for _ in range(4)]
    commits = []

    def attempt(holder, rng):
        def pause():
            time.sleep(rng.choice([0, 0, 0.001, 0.004]))

        def transaction(body):
            if fenced:
                holder.claim()
                pause()
                holder.check()
            else:
                holder.begin(fenced)
            result = body()
            pause()
            committed = rng.random() < 0.8
            holder.commit() if committed else holder.rollback()
            pause()
            return result, committed

        # A value is also used if the transaction that read it was rolled back.
        balance, _ = transaction(holder.read)
        while not transaction(lambda: holder.write(balance))[1]:
            pass

    def run(index):
        holder, rng = holders[index], random.Random(f"{SEED} {index}")
        backoff = 0
        for turn in range(index, 1_000_000, len(holders)):
            if len(commits) >= 30:
                return
            # Tokens follow the clock only roughly, like those of two active nodes.
            clock = time.monotonic_ns() // 1_000_000 + rng.randrange(20)
            holder.assume(key, clock * 1_000_000 + turn)
            try:
                attempt(holder, rng)
                commits.append(turn)
                backoff = 0
            except Stale:
                pass
            except ERRORS as error:
                assert "serialize" in str(error) or "Deadlock" in str(error)
                holder.rollback()
            # Without backoff, the holders would rarely let each other finish.
            backoff += 0.02
            time.sleep(rng.uniform(0, backoff))

    for done in [background(run, index) for index in range(len(holders))]:
        done.result()
    totals = db.totals()
    print(totals)
    assert totals["deposits"] == len(commits) >= 30
    assert (totals["lost"] == 0) == fenced


@pytest.mark.dialects("mysql")
def test_control_read_before_the_lock_loses_an_update(db, reference, key):
    """The helpers refuse to run inside such a transaction."""
    early = reference()
    early.begin(fenced=False)
    early.read()
    reference().deposit(key, fenced=False)
    early.lock(key)
    early.write(early.read())
    early.commit()
    assert db.totals() == {"deposits": 2, "lost": 1}


@pytest.mark.dialects("postgresql", "mysql")
def test_control_disconnect_during_a_slow_commit_loses_an_update(
    db, reference, key, commit_gate, background
):
    slow, fast = reference(), reference()
    slow.lock(key)
    slow.begin(fenced=False)
    slow.write(slow.read())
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
    def run(holder):
        for _ in range(20):
            holder.begin(fenced=False)
            holder.write(holder.sql("SELECT balance FROM account WHERE id = 1 FOR UPDATE"))
            holder.commit()

    for done in [background(run, reference()) for _ in range(4)]:
        done.result()
    assert db.totals() == {"deposits": 80, "lost": 0}


@pytest.mark.parametrize("cutoff", ["old", "recent"])
def test_pruning_is_safe_only_with_an_old_cutoff(db, reference, key, cutoff):
    finished, slow, fast = reference(), reference(), reference()
    finished.assume("finished", 1)
    finished.load()
    slow.assume(key, 10)
    balance = slow.load()
    fast.assume(key, 11)
    fast.save(fast.load())
    db.sql(SQL["all"]["prune"], 5 if cutoff == "old" else 12)
    assert NAMESPACE + "finished" not in db.fence()
    with contextlib.suppress(Stale):
        slow.save(balance)
    assert db.totals()["lost"] == (0 if cutoff == "old" else 1)


def test_pruning_the_row_of_a_current_holder_is_harmless(db, reference, key):
    holder = reference()
    holder.assume(key, 1)
    balance = holder.load()
    db.sql(SQL["all"]["prune"], 2)
    assert db.fence() == {}
    holder.save(balance)
    assert db.totals() == {"deposits": 1, "lost": 0}


def test_emptying_the_table_admits_a_cluster_with_lower_tokens(db, reference, nodes, key):
    reference().deposit(key)
    moved = reference(client=nodes[0][1])
    moved.lock(key)
    with pytest.raises(Stale):
        moved.load()
    db.sql("DELETE FROM fairlock_fence")
    moved.save(moved.load())
    assert db.totals() == {"deposits": 2, "lost": 0}
