"""Runs the fencing tests that are whole programs in other languages: Node.js, Go and C.

Unlike a worker, each program runs its own scenario, so these tests only build and start it.
"""

import contextlib
import os
import re
import sqlite3
import subprocess
from pathlib import Path

import pytest

from conftest import worker_command
from holders import NAMESPACE


def node_command(worker_name):
    """Return the command that runs Node.js with the packages of a worker."""
    *command, _script = worker_command(worker_name)
    return command


@pytest.mark.dialects("postgresql")
def test_node_pg_suite_passes(db, server):
    node = node_command("node")
    env = os.environ | {"FAIRLOCK_SERVERS": server}
    subprocess.run([*node, "tests/fencing/pg.test.mjs", db.url], env=env, check=True)


def test_pglite_with_fake_timers(client, key):
    """With a frozen clock, the check must not conclude that it runs outside a transaction."""
    node = node_command("node-drizzle")  # Its packages include PGlite.

    # Runs each argument as a statement, and fails with the message of any error. The frozen time is
    # arbitrary. It makes `now()` equal `statement_timestamp()`, as it does outside a transaction.
    program = """
        Date.now = () => 1_800_000_000_123
        const db = new (require('@electric-sql/pglite').PGlite)()
        const run = async () => { for (const sql of process.argv.slice(1)) await db.query(sql) }
        run().catch((error) => { throw error.message }).then(() => db.close())
    """

    with client.lock(key) as lock:
        sql = lock.fence_sql("postgresql")
    subprocess.run([*node, "-e", program, sql.table, sql.claim, "BEGIN", sql.check], check=True)


def test_go_sqlfence_suite_passes(db, server):
    worker_command("go")  # Building the worker also generates files that the Go binding needs.
    env = os.environ | {"FAIRLOCK_SERVERS": server, "DATABASE_URL": db.url}
    command = "go -C tests/fencing/workers/go test -tags libsqlite3 -count 1 -timeout 2m"
    subprocess.run(command.split(), env=env, check=True)


def test_c_example_prints_the_expected_output_and_stores_its_token(server, tmp_path):
    program = tmp_path / "example"
    database = tmp_path / "example.db"
    build = Path(os.environ["FAIRLOCK_BIN"]).parent
    flags = "-std=c23 -Wall -Wextra -Werror -Ibindings/c/include"
    source = "examples/c/sqlite/protected_resource.c"
    libraries = "-lsqlite3 -lgcc_s -lutil -lrt -lpthread -lm -ldl"
    command = ["cc", *flags.split(), source, build / "libfairlock_c.a", *libraries.split()]
    subprocess.run([*command, "-o", program], check=True)

    env = os.environ | {"FAIRLOCK_SERVERS": server, "FAIRLOCK_NAMESPACE": NAMESPACE}
    output = subprocess.check_output([program, database], env=env, text=True)
    expected = Path("examples/expected/protected_resource.txt").read_text()
    assert re.sub(r"token \d+", "token N", output) == expected

    # The table has the namespace, and the last token that the program printed.
    token = int(re.findall(r"token (\d+)", output)[-1])
    with contextlib.closing(sqlite3.connect(database)) as connection:
        rows = connection.execute("SELECT name, token FROM fairlock_fence").fetchall()
    assert rows == [(f"{NAMESPACE}counter".encode(), token)]
