"""What is specific to Java's helpers for JDBC and Spring: open transactions, errors and pools."""

import contextlib

import pytest

from holders import WorkerError


@pytest.mark.dialects("postgresql", "mysql")
def test_jdbc_refuses_an_open_transaction(db, workers, key):
    worker = workers("java-jdbc")
    worker.lock(key)
    worker.sql("BEGIN")

    with pytest.raises(WorkerError, match="inside an open transaction"):
        worker.begin()

    worker.sql("ROLLBACK")
    worker.save(worker.load())
    worker.release()


@pytest.mark.dialects("postgresql")
@pytest.mark.parametrize("name", ["java-jdbc", "java-spring"])
def test_java_reports_the_rollback_after_a_swallowed_error(db, workers, name, key):
    worker = workers(name)
    worker.lock(key)
    worker.begin()
    worker.write(balance=0)

    with pytest.raises(WorkerError, match="division by zero"):
        worker.sql("SELECT 1 / 0")
    with pytest.raises(WorkerError, match="aborted"):
        worker.commit()
    worker.release()

    assert db.totals()["deposits"] == 0


@pytest.mark.dialects("postgresql")
def test_spring_allows_rollback_only_after_an_error(db, workers, key):
    """A body that has called `setRollbackOnly()` must not get the error of an aborted commit."""
    worker = workers("java-spring")
    worker.lock(key)
    worker.begin()

    with pytest.raises(WorkerError, match="division by zero"):
        worker.sql("SELECT 1 / 0")

    worker.call("rollback-only")
    worker.commit()
    worker.release()


@pytest.mark.dialects("postgresql")
@pytest.mark.parametrize("name", ["java-jdbc", "java-spring"])
def test_java_refuses_a_nested_call(db, workers, name, key):
    """The pool has one connection, so the call must not wait for another."""
    worker = workers(name)
    worker.lock(key)
    worker.begin()

    with pytest.raises(WorkerError, match="nested|inside an open transaction"):
        worker.begin()

    worker.write(balance=0)
    worker.commit()
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.parametrize("db_name", ["postgresql", "mariadb", "sqlite"])
@pytest.mark.parametrize("name", ["java-jdbc", "java-spring"])
def test_java_commits_on_a_hikari_pool_without_autocommit(db, workers, running, name, key):
    """Each of `settings` can leave a transaction open on a new connection.

    That transaction is not the caller's, so the helper must not refuse the connection.
    """
    query = "SELECT balance FROM account"
    settings = ["schema public", f"connectionInitSql {query}", f"connectionTestQuery {query}"]
    baseline = "poolName plain"  # Has no effect on connections.

    # The command `pool` replaces the worker's pool, so withdraw the worker from the other tests.
    worker = workers(name)
    del running[name, db]

    with contextlib.closing(worker):
        for setting in [baseline, *settings]:
            worker.call(f"pool {setting}")
            worker.deposit(key)

    assert db.totals() == {"deposits": 1 + len(settings), "lost": 0}


@pytest.mark.dialects("mysql")
def test_spring_keeps_the_idle_limit_until_the_commit(db, workers, key):
    """Spring runs callbacks between the body and the commit, and a holder can pause in one."""
    worker = workers("java-spring")
    lease = 45  # Below MySQL's default limit of 8 hours, which a reset would restore.
    worker.lock(key, lease=lease)
    worker.begin()

    # The query runs in a `beforeCommit` callback.
    worker.call("pause-before-commit")
    limit = worker.sql(db.show_limit)
    worker.commit()
    worker.release()

    assert limit == str(lease)
