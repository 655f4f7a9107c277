"""Runs the programs that need a database library: the tests of fairlock/pg, and the C example."""

import contextlib
import os
import re
import sqlite3
import subprocess
from pathlib import Path

import pytest

from conftest import worker_command
from holders import NAMESPACE, WorkerError


@pytest.mark.dialects("postgresql")
def test_node_pg(db, server):
    *node, _worker = worker_command("node") or pytest.skip("the toolchain is missing")
    env = os.environ | {"FAIRLOCK_SERVERS": server}
    subprocess.run([*node, "tests/fencing/pg.test.mjs", db.url], env=env, check=True)


def test_pglite_with_fake_timers(client, key):
    *node, _worker = worker_command("node-drizzle") or pytest.skip("the toolchain is missing")
    program = """
        Date.now = () => 1_800_000_000_123
        const db = new (require('@electric-sql/pglite').PGlite)()
        const run = async () => { for (const sql of process.argv.slice(1)) await db.query(sql) }
        run().catch((error) => { throw error.message }).then(() => db.close())
    """
    with client.lock(key) as lock:
        sql = lock.fence_sql("postgresql")
    subprocess.run([*node, "-e", program, sql.table, sql.claim, "BEGIN", sql.check], check=True)


def test_go_sqlfence(db, server):
    if not worker_command("go"):
        pytest.skip("the toolchain is missing")
    env = os.environ | {"FAIRLOCK_SERVERS": server, "DATABASE_URL": db.url}
    command = "go -C tests/fencing/workers/go test -tags libsqlite3 -count 1 -timeout 2m"
    subprocess.run(command.split(), env=env, check=True)


def test_c_example(server, tmp_path):
    program = tmp_path / "example"
    database = tmp_path / "example.db"
    build = Path(os.environ["FAIRLOCK_BIN"]).parent
    flags = "-std=c99 -Wall -Wextra -Werror -Ibindings/c/include"
    source = "examples/c/sqlite/protected_resource.c"
    libraries = "-lsqlite3 -lgcc_s -lutil -lrt -lpthread -lm -ldl"
    command = ["cc", *flags.split(), source, build / "libfairlock_c.a", *libraries.split()]
    subprocess.run([*command, "-o", program], check=True)

    env = os.environ | {"FAIRLOCK_SERVERS": server, "FAIRLOCK_NAMESPACE": NAMESPACE}
    output = subprocess.check_output([program, database], env=env, text=True)
    expected = Path("examples/expected/protected_resource.txt").read_text()
    assert re.sub(r"token \d+", "token N", output) == expected

    token = int(re.findall(r"token (\d+)", output)[-1])
    with contextlib.closing(sqlite3.connect(database)) as connection:
        rows = connection.execute("SELECT name, token FROM fairlock_fence").fetchall()
    assert rows == [(f"{NAMESPACE}counter".encode(), token)]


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
    worker.write(0)

    with pytest.raises(WorkerError):
        worker.sql("SELECT 1 / 0")
    with pytest.raises(WorkerError, match="aborted"):
        worker.commit()
    worker.release()


@pytest.mark.dialects("postgresql")
def test_spring_allows_rollback_only_after_an_error(db, workers, key):
    worker = workers("java-spring")
    worker.lock(key)
    worker.begin()

    with pytest.raises(WorkerError):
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

    worker.write(0)
    worker.commit()
    worker.release()
    assert db.totals() == {"deposits": 1, "lost": 0}


@pytest.mark.parametrize("dialect", ["postgresql", "mariadb", "sqlite"])
@pytest.mark.parametrize("name", ["java-jdbc", "java-spring"])
def test_java_with_hikari_without_autocommit(db, workers, running, name, key):
    """Each of these properties can leave a transaction open on a new connection."""
    workers(name)
    query = "SELECT balance FROM account"
    settings = ["schema public", f"connectionInitSql {query}", f"connectionTestQuery {query}"]

    # Other tests need a worker with the ordinary pool.
    with contextlib.closing(running.pop((name, db))) as worker:
        for setting in ["poolName plain", *settings]:
            worker.call(f"pool {setting}")
            worker.deposit(key)

    assert db.totals() == {"deposits": 4, "lost": 0}


@pytest.mark.dialects("mysql")
def test_spring_keeps_the_idle_limit_until_the_commit(db, workers, key):
    worker = workers("java-spring")
    worker.lock(key, lease=45)
    worker.begin()

    worker.call("pause-before-commit")
    limit = worker.sql(db.show_limit)
    worker.commit()
    worker.release()

    assert limit == "45"
