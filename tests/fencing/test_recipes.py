"""Runs the recipes of examples/fencing, each in a worker, against a rival that runs the core's SQL.

A test with `fenced=False` is a control: the same steps in ordinary transactions lose an update.
"""

import pytest

import test_helpers
from holders import WorkerError
from polling import wait_for
from test_helpers import overtake, with_control

RECIPES = ["python-asyncpg", "node-prisma", "node-drizzle", "node-knex", "go-pgx", "go-gorm"]
POSTGRESQL = [
    *((name, "postgresql") for name in RECIPES),
    pytest.param("rust-sqlx", "postgresql", marks=pytest.mark.nightly),
]
MYSQL = [("node-knex", "mysql"), ("node-knex", "mariadb")]


def each(pairs):
    """Run a test for each pair of a worker and a database."""
    return pytest.mark.parametrize(("worker_name", "db_name"), pairs)


@each(POSTGRESQL + MYSQL)
@with_control
def test_pause_between_transactions(db, worker, reference, key, force_release, fenced):
    """The worker loses its lock between its read and its write, so the write must be refused."""
    worker.lock(key)
    balance = worker.load(fenced)

    assert force_release(key)
    overtake(worker, balance, reference(), key, fenced)

    assert db.totals() == ({"deposits": 1, "lost": 0} if fenced else {"deposits": 2, "lost": 1})


@each(POSTGRESQL + MYSQL)
@with_control
def test_pause_inside_a_transaction(db, worker, reference, key, fenced):
    """The idle limit closes the worker's connection, and the worker must survive that."""
    lease = 2  # Short, because the test waits it out, but with time for the read.
    worker.lock(key, lease=lease)
    worker.begin(fenced)
    balance = worker.read()

    # The rival waits for the lease to expire, and if it is fenced, also for the idle limit.
    reference().deposit(key, fenced)

    if fenced:
        # Each driver has its own error for a closed connection. The control shows that these calls
        # succeed on an open one.
        with pytest.raises(WorkerError):
            worker.write(balance)
        with pytest.raises(WorkerError):
            worker.commit()
        worker.release()

        worker.deposit(key)
    else:
        worker.write(balance)
        worker.commit()
        worker.release()

    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}


@each(POSTGRESQL + MYSQL)
def test_recipe_and_helper_fence_each_other(db, worker, workers, key, force_release):
    """They do so only if both store the key under the same name, including its namespace."""
    helper = workers("python-dbapi")
    for slow, fast in (worker, helper), (helper, worker):
        slow.lock(key)
        balance = slow.load()

        assert force_release(key)
        overtake(slow, balance, fast, key, fenced=True)

    # In each of the two rounds, only the successor deposits.
    assert db.totals() == {"deposits": 2, "lost": 0}


@each(POSTGRESQL)
def test_grants_leave_no_prepared_statements(db, worker, key):
    """Each grant has different statements, which would fill a driver's cache."""
    grants = 3  # Arbitrary.
    for _ in range(grants):
        worker.deposit(key)

    # The brackets keep this query from matching its own text.
    query = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ 'fairlock[_]fence'"
    assert worker.sql(query) == "0"


@each(MYSQL)
def test_idle_limit_does_not_leak(db, worker, key):
    """On MySQL, the recipe must restore the limit itself, just as a helper does."""
    test_helpers.test_idle_limit_is_the_lease_and_does_not_leak(db, worker, key)


@each([("node-knex", "mysql")])
def test_idle_limit_lasts_until_the_commit(db, worker, key, commit_gate, background):
    """Otherwise a holder that pauses before its commit would block the key for hours."""
    # The idle limit of the connection that is running COMMIT.
    query = """
        SELECT variable_value FROM performance_schema.variables_by_thread
        JOIN performance_schema.threads USING (thread_id)
        WHERE variable_name = 'wait_timeout' AND processlist_info LIKE 'COMMIT%'
    """
    lease = 45  # Below MySQL's default limit of 8 hours, which a reset would restore.
    worker.lock(key, lease=lease)
    worker.begin()
    worker.write(balance=0)

    with commit_gate():
        committed = background(worker.commit)
        limit = wait_for(lambda: db.sql(query))
    committed.result()
    worker.release()

    assert limit == str(lease)


@each(MYSQL)
def test_query_that_outlives_a_failed_body_is_rolled_back(db, worker, key):
    worker.lock(key)
    worker.begin()
    # The worker repeats the statement in the background, until it fails.
    worker.call("repeat INSERT INTO ledger VALUES (1)")

    worker.rollback()
    worker.release()

    assert db.totals()["deposits"] == 0


@each(MYSQL)
def test_query_behind_a_deadlock_is_rolled_back(db, worker, key):
    """In `Promise.all`, it is sent before the body learns of the deadlock."""
    worker.lock(key)
    worker.begin()

    worker.sql("ROLLBACK")  # What the server does to the victim of a deadlock.
    worker.sql("INSERT INTO ledger VALUES (1)")
    worker.rollback()
    worker.release()

    assert db.totals()["deposits"] == 0

    # The recipe has turned autocommit on again.
    assert worker.sql("SELECT @@autocommit") == "1"


@each(MYSQL)
@pytest.mark.parametrize("statement", ["TRUNCATE ledger", "ROLLBACK"])
@pytest.mark.parametrize("commit", ["commit", "commit_in_body"])
def test_writes_after_the_transaction_has_ended_are_rolled_back(
    db, worker, reference, key, force_release, statement, commit
):
    """DDL commits the transaction, and a deadlock rolls it back."""
    worker.lock(key)
    worker.begin()
    balance = worker.read()
    worker.sql(statement)

    # The transaction has ended, so nothing holds back a successor any more.
    assert force_release(key)
    reference().deposit(key)

    worker.write(balance)
    with pytest.raises(WorkerError, match="SAVEPOINT fenced does not exist"):
        worker.call(commit)

    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}
