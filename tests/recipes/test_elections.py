"""The recipes and examples for leader election."""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import fairlock
from harness import DJANGO_SETTINGS, RECIPES, eventually, install_node_packages, spawn_python
from polling import wait_for


def test_leader_is_replaced_soon_after_an_outage(sandbox):
    server = sandbox.serve()
    # The client must outlast the outage, which is longer than the default `retry_for`.
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"], retry_for=30) as client:
        election = client.election("scheduler")
        old = spawn_python(sandbox, "leader old")
        eventually(election.leader)
        spawn_python(sandbox, "leader new")
        eventually(lambda: client.inspect("scheduler").waiters == 1)

        # The leader loses its lease during the outage, and exits.
        server.terminate()
        server.wait()
        assert old.wait() == 1

        # The server restores the grant of the process that has exited, with a whole lease.
        sandbox.serve()

        def new_process_leads():
            leader = election.leader()
            return leader and leader.value == "new"

        # This allows for the recipe's lease of 10 s, but not for the default of 30 s.
        wait_for(new_process_leads, timeout=20)


def test_leader_resigns_on_sigterm(sandbox, client):
    election = client.election("scheduler")
    old = spawn_python(sandbox, "leader old")
    eventually(election.leader)
    standby = spawn_python(sandbox, "leader standby")
    spawn_python(sandbox, "leader new")
    eventually(lambda: client.inspect("scheduler").waiters == 2)

    for process in standby, old:
        process.terminate()
        assert process.wait() == 0

    # No lease has had to expire: the standby has left the queue, and the leader has resigned.
    assert election.leader().value == "new"


# The equivalent of the gunicorn recipe for an ASGI server.
ASGI_LEADER = """
import contextlib, threading, fairlock, fastapi, web_leader

@contextlib.asynccontextmanager
async def lifespan(app):
    client = fairlock.Client()
    election = client.election("scheduler")
    threading.Thread(target=web_leader.lead, args=[election], daemon=True).start()
    yield
    client.close()

app = fastapi.FastAPI(lifespan=lifespan)
"""
GUNICORN = f"gunicorn --config {RECIPES}/gunicorn/web_leader.py -b 127.0.0.1:0 web:app"
LEADING_SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn-gevent": f"{GUNICORN} -k gevent",
    "gunicorn-preload": f"{GUNICORN} --threads 2 --preload",
    "uvicorn": "uvicorn asgi_leader:app --port 0",
}


@pytest.mark.parametrize("server", LEADING_SERVERS)
def test_web_leader_campaigns_again_and_resigns_at_shutdown(sandbox, client, server):
    def leader():
        return client.election("scheduler").leader().value

    def await_standby():
        eventually(lambda: client.inspect("scheduler").waiters == 1)

    (sandbox.home / "asgi_leader.py").write_text(ASGI_LEADER)

    # The first server leads, and the second is a standby.
    first = spawn_python(sandbox, LEADING_SERVERS[server])
    eventually(lambda: client.locked("scheduler"))
    name = leader()

    second = spawn_python(sandbox, LEADING_SERVERS[server])
    await_standby()

    # Both campaign again after losing the lock, so the leadership returns to the first.
    for _ in first, second:
        client.force_release("scheduler")
        await_standby()
    assert leader() == name

    # At least 6 s of the 10 s lease remain when a process exits, so only a resignation passes this.
    first.terminate()
    first.wait()
    assert leader() != name

    second.terminate()
    # uvicorn ends by the signal, which skips atexit.
    assert second.wait() == (-signal.SIGTERM if server == "uvicorn" else 0)
    assert not client.locked("scheduler")


# The next three programs replace the recipe's job with one that ends the process, with status 0
# for success. Their tests use the `client` fixture only to start a server.
FAILING_LEADER = """
import fairlock, web_leader
from unittest.mock import Mock

web_leader.schedule_jobs = Mock(side_effect=[OSError("database down"), SystemExit(0)])
web_leader.lead(fairlock.Client().election("scheduler"))
raise AssertionError("lead() returned before the second job")
"""


def test_web_leader_outlives_a_failed_job(sandbox, client):
    (sandbox.home / "failing_leader.py").write_text(FAILING_LEADER)
    # Only the second job exits, so the leader has survived the first.
    assert spawn_python(sandbox, "failing_leader").wait() == 0


# The first job finds a higher token in the fence, so it fails with `StaleToken`. The second job
# must have a new token.
FENCED_LEADER = """
import sqlite3, sys, fairlock, web_leader
from fairlock.dbapi import fenced

db = sqlite3.connect(":memory:", isolation_level=None)
tokens = set()

def schedule_jobs():
    lock = fairlock.current_lock()
    if not tokens:
        db.execute(lock.fence_sql("sqlite").table)
        db.execute("INSERT INTO fairlock_fence VALUES (?, ?)", [b"scheduler", lock.token + 1])
    if lock.token in tokens:
        sys.exit("still leading with a stale token")
    tokens.add(lock.token)
    with fenced(db, lock):
        sys.exit(0 if len(tokens) == 2 else "the fence accepted the first token")

web_leader.schedule_jobs = schedule_jobs
web_leader.lead(fairlock.Client().election("scheduler"))
"""


def test_web_leader_campaigns_again_after_a_stale_token(sandbox, client):
    (sandbox.home / "fenced_leader.py").write_text(FENCED_LEADER)
    assert spawn_python(sandbox, "fenced_leader").wait() == 0


# The first job kills its own database connection, and fails. The second needs a new connection.
DJANGO_LEADER = """
import sys, fairlock, web_leader
from django.db import close_old_connections, connection

statements = ["SELECT pg_terminate_backend(pg_backend_pid())", "SELECT 1"]

def schedule_jobs():
    if not statements:
        sys.exit("both jobs failed")
    statement = statements.pop(0)
    close_old_connections()
    connection.cursor().execute(statement)
    sys.exit()

web_leader.schedule_jobs = schedule_jobs
web_leader.lead(fairlock.Client().election("scheduler"))
"""


def test_django_leader_replaces_a_broken_database_connection(sandbox, client, db):
    (sandbox.home / "settings.py").write_text(DJANGO_SETTINGS)
    (sandbox.home / "django_leader.py").write_text(DJANGO_LEADER)
    sandbox.env["DJANGO_SETTINGS_MODULE"] = "settings"
    assert spawn_python(sandbox, "django_leader").wait() == 0


def prepare_election_example(sandbox, language):
    """Compile or install the example if necessary, and return the command that runs it."""
    source = RECIPES.parent / language / "leader_election"
    build = Path(os.environ["FAIRLOCK_BIN"]).parent

    if language == "c":
        program = sandbox.home / "example"
        include = RECIPES.parents[1] / "bindings/c/include"
        flags = [f"-I{include}", "-pthread", "-ldl", "-lm", "-o", program]
        subprocess.run(["cc", f"{source}.c", build / "libfairlock_c.a", *flags], check=True)
        return [program]
    if language == "node":
        install_node_packages(sandbox)
        return ["node", shutil.copy(f"{source}.mjs", sandbox.home)]
    if language == "python":
        return [sys.executable, f"{source}.py"]
    return [build / "leader_election"]


@pytest.mark.parametrize("language", ["c", "node", "python", "rust"])
def test_election_example_passes_the_leadership_on(sandbox, client, language):
    command = prepare_election_example(sandbox, language)

    def start(name, waiters):
        process = sandbox.spawn(*command, name, stdout=subprocess.PIPE)

        def has_joined():
            state = client.inspect("leader")
            return state.held and state.waiters == waiters

        eventually(has_joined)
        assert process.stdout.readline() == f"{name} is a candidate\n"
        return process

    def stop(process):
        process.terminate()
        assert process.wait() == 0
        return process.stdout.read()

    alpha = start("alpha", waiters=0)
    beta = start("beta", waiters=1)
    gamma = start("gamma", waiters=2)

    # A candidate can leave without ever leading.
    assert stop(gamma) == ""
    assert alpha.stdout.readline() == "alpha is the leader\n"

    # A deposed leader steps down, and campaigns again.
    client.force_release("leader")
    assert alpha.stdout.readline() == "alpha steps down\n"
    assert beta.stdout.readline() == "beta is the leader\n"

    # A leader resigns when it is stopped.
    assert stop(beta) == "beta steps down\n"
    assert alpha.stdout.readline() == "alpha is the leader\n"

    # A deposed leader pauses before it campaigns again, even without a rival. The C example pauses
    # before each step of its work instead.
    if language != "c":
        deposed = time.monotonic()
        client.force_release("leader")
        assert alpha.stdout.readline() == "alpha steps down\n"
        assert alpha.stdout.readline() == "alpha is the leader\n"
        # The pause is 1 s, less a margin for timers that fire early.
        assert time.monotonic() - deposed > 0.9, "campaigned without a pause"

    assert stop(alpha) == "alpha steps down\n"
    assert not client.locked("leader")


def test_observer_prints_each_leader(sandbox, client):
    observer = sandbox.spawn(
        sys.executable, RECIPES / "elections/observer.py", stdout=subprocess.PIPE
    )
    assert observer.stdout.readline() == "no leader\n"
    with client.election("scheduler").campaign("alpha"):
        assert observer.stdout.readline() == "alpha is the leader\n"
    assert observer.stdout.readline() == "no leader\n"
