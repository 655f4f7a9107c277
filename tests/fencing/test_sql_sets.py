"""Tests the check of a lock set, whose SQL depends on the number of keys."""

import contextlib

import pytest

from holders import LONG_LEASE, Stale
from polling import wait_for
from servers import ERRORS, table_sql
from test_sql import CONFIGURATIONS, MAX_KEYS, each_level

# SQLite locks the whole database.
each_level_with_row_locks = pytest.mark.parametrize(
    ("db_name", "isolation"), [entry for entry in CONFIGURATIONS if entry[0] != "sqlite"]
)
LOCK_ROW = "SELECT token FROM fairlock_fence WHERE name = ? FOR UPDATE"
OVERTAKE = "UPDATE fairlock_fence SET token = token + 1 WHERE name = ?"
# The core's MAX_SUBQUERIES, above which the check has its other form.
SMALL_SET = 8
# Enough keys that a planner would prefer a scan of the table to its index, for a join.
LARGE_SET = 100
# The index of a key that is neither the first nor the last.
MIDDLE = SMALL_SET // 2


@pytest.fixture(params=[SMALL_SET, LARGE_SET])
def keys(request, key):
    """Sorted keys of different lengths."""
    return [f"{key}:{number:03}{'x' * number}".encode() for number in range(request.param)]


@pytest.fixture
def lock(client, keys):
    with client.lock_all(keys, lease=LONG_LEASE) as lock:
        yield lock


@pytest.fixture
def isolation():
    """The database's default, unless the test parametrizes it."""
    return None


@pytest.fixture
def holder(db, reference, isolation, lock, keys):
    """A holder that has claimed `keys`, whose rows were inserted in the reverse order."""
    for name in reversed(keys):
        db.sql("INSERT INTO fairlock_fence VALUES (?, 1)", name)

    holder = reference(isolation)
    holder.fence = lock.fence_sql(db.dialect)
    holder.claim_once()
    return holder


def locked_keys(db, keys):
    """Return the keys whose rows are locked by an open transaction."""
    with contextlib.closing(db.connect("read committed")) as connection:
        rows = connection.rows("SELECT name FROM fairlock_fence FOR UPDATE SKIP LOCKED")
    free = {bytes(name) for (name,) in rows}
    return [name for name in keys if name not in free]


@each_level
def test_check_names_the_first_stale_token(db, holder, lock, keys):
    def assert_stale(name):
        with pytest.raises(Stale) as stale:
            holder.check()
        assert f"stale fencing token {lock.token_for(name)}" in str(stale.value.__cause__)

    db.sql(OVERTAKE, keys[-1])
    assert_stale(keys[-1])

    db.sql("DELETE FROM fairlock_fence WHERE name = ?", keys[MIDDLE])
    assert_stale(keys[MIDDLE])

    db.sql(OVERTAKE, keys[0])
    assert_stale(keys[0])


@each_level_with_row_locks
def test_check_locks_only_its_rows_and_in_order(db, holder, reference, keys, background):
    neighbour = keys[0] + b":after"
    db.sql("INSERT INTO fairlock_fence VALUES (?, 1)", neighbour)
    blocker = reference()
    blocker.begin(fenced=False)
    blocker.sql(LOCK_ROW, keys[MIDDLE])

    # While the check waits for the middle row, it has all earlier rows and no later one.
    checked = background(holder.check)
    wait_for(lambda: checked.done() or db.has_waiters())
    assert locked_keys(db, keys) == keys[: MIDDLE + 1]

    blocker.rollback()
    checked.result()
    assert locked_keys(db, [*keys, neighbour]) == keys


@each_level_with_row_locks
def test_check_does_not_wait_for_a_row_after_a_stale_one(db, holder, reference, keys, background):
    db.sql(OVERTAKE, keys[MIDDLE])
    blocker = reference()
    blocker.begin(fenced=False)
    blocker.sql(LOCK_ROW, keys[MIDDLE + 1])

    checked = background(holder.check)
    wait_for(lambda: checked.done() or db.has_waiters())
    assert checked.done()
    assert isinstance(checked.exception(), Stale)


@each_level_with_row_locks
def test_check_fails_after_waiting_for_a_claim(db, holder, isolation, reference, keys, background):
    successor = reference()
    successor.begin(fenced=False)
    successor.sql(OVERTAKE, keys[MIDDLE])

    checked = background(holder.check)
    wait_for(lambda: checked.done() or db.has_waiters())
    successor.commit()

    # Fenced transactions 6.
    if db.dialect == "postgresql" and isolation != "read committed":
        assert "could not serialize" in str(checked.exception())
    else:
        assert isinstance(checked.exception(), Stale)


@pytest.mark.parametrize("db_name", ["postgresql", "mariadb"])
def test_check_fails_outside_a_transaction(holder):
    with pytest.raises(ERRORS, match="inside a transaction"):
        # PostgreSQL misses a statement that starts on a whole millisecond, so try several times.
        for _ in range(5):
            holder.sql(holder.fence.check)


@pytest.mark.dialects("mysql")
def test_table_without_a_unique_name_fails_closed(db, without_table, reference, lock):
    db.sql(table_sql(db.dialect).replace(" PRIMARY KEY", ""))
    holder = reference()
    holder.fence = lock.fence_sql(db.dialect)

    # Each claim adds a row for every key.
    holder.sql(holder.fence.claim)
    holder.sql(holder.fence.claim)
    with pytest.raises(ERRORS, match="more than 1 row"):
        holder.check()


def test_check_distinguishes_keys_that_differ_in_padding_or_case(db, reference, client):
    keys = [b"K", *(b"k" + byte * count for byte in (b"\0", b" ") for count in range(SMALL_SET))]
    holder = reference()
    with client.lock_all(keys) as lock:
        holder.fence = lock.fence_sql(db.dialect)
        holder.save(holder.load())
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "sqlite"])
def test_check_has_one_subquery_for_all_keys(client, dialect):
    """With a subquery for each key, every database takes quadratic time."""
    with client.lock_all([str(number) for number in range(MAX_KEYS)]) as lock:
        assert lock.fence_sql(dialect).check.count("FROM fairlock_fence") == 1
