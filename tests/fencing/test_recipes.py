"""Runs the recipes of examples/fencing, each in a worker, against a rival that runs the core's SQL.

A test with `fenced=False` is a control: the same steps in ordinary transactions lose an update.
"""

import pytest

from holders import WorkerError
from test_helpers import overtake, with_control

RECIPES = [
    "python-asyncpg",
    "node-prisma",
    "node-drizzle",
    "node-knex",
    "go-pgx",
    "go-gorm",
    pytest.param("rust-sqlx", marks=pytest.mark.nightly),
]
pytestmark = [pytest.mark.dialects("postgresql"), pytest.mark.parametrize("language", RECIPES)]


@with_control
def test_pause_between_transactions(db, worker, reference, key, force_release, fenced):
    worker.lock(key)
    balance = worker.load(fenced)
    assert force_release(key)
    overtake(worker, balance, reference(), key, fenced)
    assert db.totals() == ({"deposits": 1, "lost": 0} if fenced else {"deposits": 2, "lost": 1})


@with_control
def test_pause_inside_a_transaction(db, worker, reference, key, fenced):
    """The idle limit closes the worker's connection, and the worker must survive that."""
    worker.lock(key, lease=2)
    worker.begin(fenced)
    balance = worker.read()
    reference().deposit(key, fenced)
    if fenced:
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


def test_recipe_and_helper_fence_each_other(db, worker, workers, key, force_release):
    """Both have a namespace."""
    helper = workers("python-dbapi")
    for slow, fast in (worker, helper), (helper, worker):
        slow.lock(key)
        balance = slow.load()
        assert force_release(key)
        overtake(slow, balance, fast, key, fenced=True)
    assert db.totals() == {"deposits": 2, "lost": 0}


def test_grants_leave_no_prepared_statements(db, worker, key):
    for _ in range(3):
        worker.deposit(key)
    query = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ 'fairlock[_]fence'"
    assert worker.sql(query) == "0"
