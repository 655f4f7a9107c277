"""The recipe that replaces a database's advisory lock."""

import subprocess
import sys

import fairlock
from harness import RECIPE_MODULES
from locked_transaction import locked_transaction

DEPOSIT = "UPDATE accounts SET balance = balance + 1 WHERE id = 1"
# Deposits, and commits once its input is closed.
HOLDER = f"""
import sys, fairlock, psycopg
from locked_transaction import locked_transaction

db = psycopg.connect()
with locked_transaction(fairlock.Client(), db, "account:1"):
    db.execute("{DEPOSIT}")
    print("holding", flush=True)
    sys.stdin.read()
"""


def start_holder(sandbox):
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    holder = sandbox.spawn(sys.executable, "-B", "-c", HOLDER, **pipes)
    assert holder.stdout.readline() == "holding\n"
    return holder


def deposit(client, db):
    """Deposit under the lock, and return the new balance."""
    with locked_transaction(client, db, "account:1"):
        [balance] = db.execute(f"{DEPOSIT} RETURNING balance").fetchone()
    return balance


def test_waiter_outlasts_the_lease_of_a_killed_holder(sandbox, client, db):
    holder = start_holder(sandbox)
    holder.kill()
    holder.wait()

    # Unlike a database's lock, the key is still held, for no more than the recipe's lease.
    assert 0 < client.inspect("account:1").remaining <= 10
    assert deposit(client, db) == 1, "the killed holder's deposit is rolled back"


def test_transaction_commits_after_a_failover(sandbox, cluster, db):
    holder = start_holder(sandbox)
    cluster.kill_active()

    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"], retry_for=30) as client:
        assert client.locked("account:1")
        holder.stdin.close()
        assert deposit(client, db) == 2
    assert holder.wait() == 0
