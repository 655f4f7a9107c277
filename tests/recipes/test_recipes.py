"""Runs the recipes. The sandbox replaces ports 7420 to 7439 with free ones."""

import asyncio
import importlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import Mock
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener
from uuid import uuid4

import psycopg
import pytest
import uvicorn
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from redis import Redis
from redis.exceptions import LockError, LockNotOwnedError

import accounts
import fairlock
from both_locks import both_locks
from fairlock.dbapi import fenced
from polling import wait_for

RECIPES = Path(accounts.__file__).resolve().parents[1]
RECIPE_MODULES = os.pathsep.join(str(path) for path in RECIPES.iterdir() if path.is_dir())
urlopen = build_opener(ProxyHandler({})).open


def eventually(probe):
    """Poll until `probe` returns a true value, and return it. A server may still be starting."""
    return wait_for(probe, timeout=60, ignore=(OSError, psycopg.OperationalError))


def spawn_python(sandbox, arguments):
    """Run `python -m ARGUMENTS` in the sandbox, where it can import the recipes."""
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    return sandbox.spawn(sys.executable, "-B", "-m", *sandbox.map_ports(arguments).split())


def install_node_packages(sandbox):
    """Make fairlock, Express, pg and OpenTelemetry importable from the sandbox's home directory."""
    modules = sandbox.home / "node_modules"
    modules.mkdir()
    (modules / "fairlock").symlink_to(RECIPES.parents[1] / "bindings/node")
    for name in "express", "pg", "@opentelemetry":
        (modules / name).symlink_to(Path(os.environ["RECIPE_NODE_MODULES"], name))
    # Node.js resolves the link, so fairlock would not find its peer dependency beside it.

    sandbox.env["NODE_PATH"] = str(modules)
    addon = Path(os.environ["FAIRLOCK_BIN"]).with_name("libfairlock_node.so")
    sandbox.env["FAIRLOCK_NODE_ADDON"] = str(shutil.copy(addon, sandbox.home / "fairlock.node"))


def import_recipe(name, sandbox, monkeypatch):
    """Import a recipe whose module-level client reads the sandbox's environment."""
    for variable, value in sandbox.env.items():
        monkeypatch.setenv(variable, value)
    sys.modules.pop(name, None)
    return importlib.import_module(name)


@pytest.fixture
def client(sandbox):
    sandbox.serve()
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        yield client


@pytest.fixture(scope="session")
def postgres():
    """Start PostgreSQL on a Unix socket, and return its directory."""
    pg_ctl = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory() as data:

        def control(*arguments):
            subprocess.run([pg_ctl, "-sD", data, *arguments], user=user, cwd=data, check=True)

        shutil.chown(data, user or os.geteuid())
        control("initdb", "-o", "--no-sync --auth=trust --username=postgres")
        control("start", "-l", "log", "-o", f"-F -h '' -k {data}")
        yield data
        control("stop")


@pytest.fixture
def db(postgres, sandbox):
    sandbox.env.update(PGHOST=postgres, PGUSER="postgres")
    with psycopg.connect(host=postgres, user="postgres", autocommit=True) as db:
        db.execute((RECIPES / "accounts.sql").read_text())
        db.execute("INSERT INTO accounts (id) VALUES (1), (2)")
        yield db
        db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")


@pytest.fixture
def redis(sandbox):
    sandbox.spawn("redis-server", "--bind", "127.0.0.1", "--port", sandbox.map_ports("7430"))
    eventually(lambda: sandbox.connect(7430))
    with Redis("127.0.0.1", sandbox.ports[7430]) as redis:
        yield redis


def test_cron_job_runs_once(sandbox, client):
    job = sandbox.home / "make-report"
    job.write_text("#!/bin/sh\necho report\n")
    job.chmod(0o755)

    crontab = sandbox.map_ports((RECIPES / "cron/crontab").read_text())
    crontab = crontab.replace("/usr/local/bin", str(sandbox.home))
    *variables, entry = crontab.replace("locks.example.com", "127.0.0.1").splitlines()

    # cron passes on almost nothing but the crontab's own variables.
    env = {"PATH": "/usr/bin:/bin"} | dict(line.split("=") for line in variables)

    def run(_):
        command = entry.split(maxsplit=5)[5]  # It follows the five fields of the schedule.
        return subprocess.check_output(command, shell=True, env=env, stderr=subprocess.STDOUT)

    # Three hosts start the job at once, and a fourth after it has finished.
    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(run, range(3))) == [b"", b"", b"report\n"]
    assert run("late") == b""


# Each program prints whether it ran a job that lasts until its standard input is closed.
PYTHON_JOB = """
import sys, jobs
print(str(jobs.run_or_skip("report", lambda lock: sys.stdin.read())).lower())
"""
NODE_JOB = """
import { text } from 'node:stream/consumers'
import { runOrSkip } from './jobs.mjs'
console.log(await runOrSkip('report', () => text(process.stdin)))
"""


@pytest.mark.parametrize("language", ["node", "python"])
def test_job_runs_or_skips(sandbox, client, language):
    if language == "node":
        install_node_packages(sandbox)
        shutil.copy(RECIPES / "jobs/jobs.mjs", sandbox.home)
        command = ["node", "--input-type=module", "--eval", NODE_JOB]
    else:
        sandbox.env["PYTHONPATH"] = RECIPE_MODULES
        command = [sys.executable, "-B", "-c", PYTHON_JOB]

    # Of three concurrent processes, two skip the job and exit.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    jobs = [sandbox.spawn(*command, **pipes) for _ in range(3)]
    eventually(lambda: [job.poll() for job in jobs].count(0) == 2)

    # The job's lease is renewed while it runs. Only a renewal moves the expiry.
    def expiry():
        return time.monotonic() + (client.inspect("report").remaining or 0)

    first = expiry()
    eventually(lambda: expiry() > first + 5 or not client.locked("report"))
    assert client.locked("report")

    outputs = sorted(job.communicate()[0] for job in jobs)
    assert outputs == ["skipped report\nfalse\n"] * 2 + ["true\n"]
    assert not client.locked("report")


@pytest.fixture
def handle_once(sandbox, client, monkeypatch):
    duplicates = import_recipe("duplicates", sandbox, monkeypatch)
    with duplicates.client:
        yield duplicates.handle_once


def test_retry_of_failed_message_is_handled_once(handle_once):
    handle = Mock(side_effect=[OSError, None, None])
    with pytest.raises(OSError):
        handle_once("1", handle)

    assert handle_once("1", handle)
    assert not handle_once("1", handle)
    assert handle.call_count == 2

    assert handle_once("2", handle)


def test_handled_message_succeeds_on_a_full_server(sandbox, monkeypatch, caplog):
    sandbox.serve("--listen 127.0.0.1:7420 --max-memory 1MiB")
    duplicates = import_recipe("duplicates", sandbox, monkeypatch)
    handle = Mock()

    # Handle new messages until the first record does not fit.
    with duplicates.client:
        while "may not be recorded" not in caplog.text:
            assert duplicates.handle_once(uuid4(), handle)

    # The guide gives this rate for each GiB, which is 1,024 times this server's budget.
    messages_per_second = handle.call_count * 1024 / 3600
    assert messages_per_second == pytest.approx(200, rel=0.05)


def test_concurrent_duplicates_wait_for_the_outcome(client, handle_once):
    handle = Mock()
    with ThreadPoolExecutor(3) as pool:
        duplicates = []

        def fail_once_duplicates_wait():
            duplicates.extend(pool.submit(handle_once, "1", handle) for _ in range(3))
            eventually(lambda: client.inspect("message:1").waiters == 3)
            raise OSError

        with pytest.raises(OSError):
            handle_once("1", fail_once_duplicates_wait)

    assert sorted(duplicate.result() for duplicate in duplicates) == [False, False, True]
    assert handle.call_count == 1


def test_retry_of_message_is_handled_after_a_crash(sandbox, client, handle_once):
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    program = "import duplicates, os; duplicates.handle_once('1', lambda: os._exit(9))"
    assert sandbox.spawn(sys.executable, "-B", "-c", program).wait() == 9

    with ThreadPoolExecutor(1) as pool:
        retry = pool.submit(handle_once, "1", Mock())
        # The retry waits for the crashed process's lease, which this cuts short.
        eventually(lambda: retry.done() or client.inspect("message:1").waiters == 1)
        client.force_release("message:1")
        assert retry.result()


def test_tenants_share_one_fence_table(client, db):
    tenants = "anna", "ben"
    with client.lock("nightly") as lock:
        for tenant in tenants:
            db.execute(f"CREATE SCHEMA {tenant}")
            db.execute(f"SET search_path = {tenant}, public")
            with fenced(db, lock):
                db.execute("CREATE TABLE reports AS SELECT current_schema AS tenant")

    for tenant in tenants:
        assert db.execute(f"SELECT tenant FROM {tenant}.reports").fetchone() == (tenant,)
        db.execute(f"DROP SCHEMA {tenant} CASCADE")


def test_takeover_deposes_the_holder_and_keeps_the_queue(sandbox, client, monkeypatch):
    takeover = import_recipe("takeover", sandbox, monkeypatch)
    with takeover.client, ThreadPoolExecutor(1) as pool:
        takeover.take_over("session").release()  # The key is free.

        # The first renewal is minutes away, so only a notification can report the loss.
        former = client.acquire("session", lease=3600, keep_alive=True, value="former")
        waiter = pool.submit(client.acquire, "session", wait=60)
        eventually(lambda: client.inspect("session").waiters == 1)

        with takeover.take_over("session") as lock:
            assert lock.token > former.token
            assert former.wait_lost(timeout=60) == "taken"
            former.release()
            state = client.inspect("session")
            assert (state.token, state.value, state.waiters) == (lock.token, "former", 1)
        waiter.result().release()


def test_rate_limit(sandbox, client, monkeypatch):
    rate_limit = import_recipe("rate_limit", sandbox, monkeypatch)
    start = time.monotonic()

    def call(address):
        assert rate_limit.geocode(address) == f"coordinates of {address}"
        return time.monotonic() - start

    with rate_limit.client, ThreadPoolExecutor(15) as pool:
        times = sorted(pool.map(call, range(30)))

    # The recipe allows 10 calls per second, so each group of ten starts a second later.
    assert all(elapsed > index // 10 - 0.01 for index, elapsed in enumerate(times))
    assert times[-1] < 10


@pytest.mark.parametrize("shielded", [True, False], ids=["shielded", "control"])
def test_shield_holds_the_lock_until_the_work_ends(sandbox, client, monkeypatch, shielded):
    shield = import_recipe("shield", sandbox, monkeypatch)
    if not shielded:
        monkeypatch.setattr(asyncio, "shield", lambda task: task)

    async def main():
        started = asyncio.Event()
        finish = asyncio.Event()

        async def work():
            started.set()
            await finish.wait()

        async with shield.client:
            caller = asyncio.create_task(shield.run_shielded("report", work))
            await started.wait()

            caller.cancel()
            await asyncio.wait([caller])
            assert caller.cancelled()
            assert await shield.client.locked("report") == shielded

            finish.set()
            await asyncio.gather(*shield.running, return_exceptions=True)
            assert not await shield.client.locked("report")

    asyncio.run(main())


DJANGO_SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "django_views"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "ATOMIC_REQUESTS": True
    },
    "replica": {},  # Any read from it fails.
}
class Router:
    def db_for_read(self, model, **hints):
        return "replica"
DATABASE_ROUTERS = [Router()]
"""
WEB_SERVERS = {
    "django": "gunicorn -w 2 --threads 4 -b 127.0.0.1:7430 django.core.wsgi:get_wsgi_application()",
    "django-async": "uvicorn --factory django.core.asgi:get_asgi_application --port 7430",
    "fastapi": "uvicorn api:app --port 7430 --log-level warning",
    "flask": "gunicorn -k gevent -w 2 -b 127.0.0.1:7430 web:app",
    "flask-preload": "gunicorn -k gevent -w 2 -b 127.0.0.1:7430 --preload web:app",
}
each_framework = pytest.mark.parametrize(
    "framework", ["django", "django-async", "express", "fastapi", "flask"]
)


@pytest.fixture
def deposit(sandbox, client, db, framework):
    """Start a web recipe. Return a function that deposits 1 and returns the new balance."""
    if framework == "express":
        install_node_packages(sandbox)
        sandbox.env["PORT"] = sandbox.map_ports("7430")
        process = sandbox.spawn("node", shutil.copy(RECIPES / "express/express.mjs", sandbox.home))
    else:
        (sandbox.home / "settings.py").write_text(DJANGO_SETTINGS)
        sandbox.env["DJANGO_SETTINGS_MODULE"] = "settings"
        process = spawn_python(sandbox, WEB_SERVERS[framework])

    def deposit(account):
        prefix = "/async" if framework == "django-async" else ""
        url = sandbox.map_ports(f"http://127.0.0.1:7430{prefix}/accounts/{account}/deposit")
        request = Request(url, b'{"amount": 1}', {"Content-Type": "application/json"})
        with urlopen(request) as response:
            return json.load(response)["balance"]

    eventually(lambda: deposit(2))
    deposit.process = process
    return deposit


def stored(db):
    """Return the balance of account 1 and the number of its deposits."""
    count = "SELECT count(*) FROM deposits WHERE account = 1"
    return db.execute(f"SELECT balance, ({count}) FROM accounts WHERE id = 1").fetchone()


@each_framework
def test_concurrent_deposits_are_all_stored(db, deposit):
    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(deposit, [1] * 40)) == list(range(1, 41))
    assert stored(db) == (40, 40)


@pytest.mark.parametrize("framework", ["express"])
def test_sigterm_lets_requests_finish(client, db, deposit):
    with ThreadPoolExecutor(1) as pool:
        with client.lock("account:1"):
            balance = pool.submit(deposit, 1)
            eventually(lambda: client.inspect("account:1").waiters == 1)
            deposit.process.terminate()
        assert balance.result() == 1
    assert deposit.process.wait(20) == 0
    assert not client.locked("account:1")


@pytest.mark.parametrize("framework", ["express"])
def test_sigterm_ends_busy_keep_alive_connection(sandbox, client, db, deposit):
    connection = HTTPConnection(sandbox.map_ports("127.0.0.1:7430"))
    with closing(connection), client.lock("account:1") as lock:
        headers = {"Content-Type": "application/json"}

        connection.request("POST", "/accounts/1/deposit", b'{"amount": 1}', headers)
        eventually(lambda: client.inspect("account:1").waiters == 1)
        deposit.process.terminate()
        lock.release()

        # The server closes the connection although the client keeps sending requests.
        with pytest.raises(ConnectionError):
            for _ in range(100):
                connection.getresponse().read()
                connection.request("POST", "/accounts/1/deposit", b'{"amount": 1}', headers)
    assert deposit.process.wait(20) == 0


# Delays the commit of a new balance for as long as the test holds advisory lock 1.
DELAY_COMMIT = """
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER delay AFTER UPDATE OF balance ON accounts INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION delay();
SELECT pg_advisory_lock(1);
"""


@each_framework
def test_commit_precedes_release_and_succeeds_after_a_loss(client, db, deposit):
    db.execute(DELAY_COMMIT)

    with ThreadPoolExecutor(1) as pool:
        balance = pool.submit(deposit, 1)
        try:
            eventually(lambda: db.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
            assert client.force_release("account:1"), "released before the commit"
        finally:
            db.execute("SELECT pg_advisory_unlock(1)")
        assert balance.result() == 1
    assert stored(db) == (1, 1)


# A higher token appears between the handler's read and its write, as a side effect of the read.
OVERTAKE = """
CREATE FUNCTION overtake() RETURNS boolean LANGUAGE sql
    AS 'UPDATE fairlock_fence SET token = token + 1; SELECT true';
ALTER TABLE accounts RENAME TO stored_accounts;
CREATE VIEW accounts AS SELECT * FROM stored_accounts WHERE overtake();
"""


@each_framework
def test_stale_deposit_is_rolled_back(db, deposit):
    db.execute(OVERTAKE)
    with pytest.raises(HTTPError, match="503"):
        deposit(1)
    assert stored(db) == (0, 0)


@pytest.mark.parametrize("framework", ["flask", "flask-preload"])
def test_gunicorn_with_gevent(client, deposit):
    with ThreadPoolExecutor(6) as pool:
        with client.lock("account:1"):
            with pytest.raises(HTTPError, match="503"):
                deposit(1)
            balances = pool.map(deposit, [1] * 18)
            # Two workers can have six waiters only if waiting yields.
            eventually(lambda: client.inspect("account:1").waiters == 6)
            assert deposit(2) == 2
        assert sorted(balances) == list(range(1, 19))


# The Flask recipe, in an application that also takes a lock while it is imported.
UWSGI_APP = """
import logging, os, threading
from web import app, client

logging.basicConfig(filename="log", level=logging.DEBUG, format="%(process)d %(message)s")
client.acquire("migrations").release()
threads_at_import = threading.active_count()

@app.get("/worker")
def worker():
    with client.lock("job", wait=30):
        return {"pid": os.getpid(), "threads_at_import": threads_at_import}
"""


@pytest.mark.parametrize("options", ["--master", "", "--master --lazy-apps"])
def test_uwsgi_workers_lock_and_log(sandbox, client, options):
    (sandbox.home / "uwsgi_app.py").write_text(UWSGI_APP)
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    uwsgi = Path(sys.executable).with_name("pyuwsgi")
    arguments = f"{options} --http-socket 127.0.0.1:7430 --module uwsgi_app:app"
    sandbox.spawn(sys.executable, "-B", uwsgi, *sandbox.map_ports(arguments).split())

    def call_worker():
        with urlopen(sandbox.map_ports("http://127.0.0.1:7430/worker"), timeout=60) as response:
            return json.load(response)

    def has_logged(worker):
        lines = (sandbox.home / "log").read_text().splitlines()
        return any(line.startswith(f"{worker['pid']} ") and "job" in line for line in lines)

    first = eventually(call_worker)
    eventually(lambda: has_logged(first))
    if "--lazy-apps" not in options:
        # A second thread at the fork hangs only a few workers in a hundred, so look for the thread.
        assert first["threads_at_import"] == 1

    if "--master" in options:
        os.kill(first["pid"], signal.SIGKILL)
        replacement = eventually(call_worker)
        assert replacement["pid"] != first["pid"]
        eventually(lambda: has_logged(replacement))

    # Without `--master`, the process that has imported the application becomes the worker.
    assert ("migrations" in (sandbox.home / "log").read_text()) == (options != "--master")


# A request that stays busy under a lock until the file `finish` exists.
UWSGI_BUSY_APP = """
import os
from web import app, client

@app.get("/busy")
def busy():
    with client.lock("busy") as lock:
        while not os.path.exists("finish"):
            lock.check()
    return "finished"
"""


def test_uwsgi_stops_gracefully_with_the_setting_of_the_guide(sandbox, client):
    guide = (RECIPES.parents[1] / "bindings/python/README.md").read_text()
    [setting] = re.findall(r"`(hook-master-start = .+?)`", guide)

    (sandbox.home / "uwsgi.ini").write_text(f"[uwsgi]\n{setting}\n")
    (sandbox.home / "uwsgi_app.py").write_text(UWSGI_BUSY_APP)
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES

    uwsgi = Path(sys.executable).with_name("pyuwsgi")
    arguments = "--ini uwsgi.ini --master --die-on-term --logto log --module uwsgi_app:app"
    listen = ["--http-socket", sandbox.map_ports("127.0.0.1:7430")]
    master = sandbox.spawn(sys.executable, "-B", uwsgi, *arguments.split(), *listen)
    eventually(lambda: sandbox.connect(7430)).close()

    # The signal arrives in the middle of a request, which still finishes and releases its lock.
    with ThreadPoolExecutor() as pool:
        response = pool.submit(urlopen, sandbox.map_ports("http://127.0.0.1:7430/busy"), timeout=60)
        eventually(lambda: client.locked("busy"))
        master.terminate()
        eventually(lambda: re.search("graceful|killing", (sandbox.home / "log").read_text()))
        (sandbox.home / "finish").touch()
        assert response.result().read() == b"finished"

    assert master.wait(60) == 0
    assert not client.locked("busy")


@pytest.mark.parametrize(
    ("name", "action", "balance", "warnings"),
    [("api", "deposit", 2, 0), ("late_commit", "bonus", 20, 1)],
)
def test_fastapi_reports_only_a_late_commit(sandbox, client, db, name, action, balance, warnings):
    program = f"""
import fairlock.sqlalchemy, uvicorn, {name} as recipe
fairlock.sqlalchemy.warn_on_late_commit(recipe.engine)
uvicorn.run(recipe.app, port={sandbox.ports[7430]})
"""
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    process = sandbox.spawn(sys.executable, "-B", "-c", program, stderr=subprocess.PIPE)
    eventually(lambda: sandbox.connect(7430))

    for account in 1, 2:
        url = sandbox.map_ports(f"http://127.0.0.1:7430/accounts/{account}/{action}")
        urlopen(Request(url, b'{"amount": 1}', {"Content-Type": "application/json"})).close()
    eventually(lambda: db.execute("SELECT sum(balance) FROM accounts").fetchone() == (balance,))

    process.kill()
    log = process.communicate()[1]
    assert log.count("released before SQLAlchemy committed") == log.count(f"{name}.py:") == warnings


@pytest.mark.parametrize("framework", ["fastapi"])
def test_fastapi_with_more_waiters_than_connections(client, deposit):
    with ThreadPoolExecutor(60) as pool:
        with client.lock("account:1"):
            balances = pool.map(deposit, [1] * 60)
            eventually(lambda: client.inspect("account:1").waiters == 60)
            assert deposit(2) == 2
        assert sorted(balances) == list(range(1, 61))
    assert not client.locked("account:1")


def test_abandoned_stream_releases_its_lock(sandbox, client):
    spawn_python(sandbox, "uvicorn stream:app --port 7430")
    url = sandbox.map_ports("http://127.0.0.1:7430/chats/1/reply")
    with eventually(lambda: urlopen(url)) as response:
        assert [response.readline() for _ in range(3)][-1] == b"word 2\n"
        assert client.locked("chat:1")
    client.acquire("chat:1", wait=20).release()


# A worker whose first export for a customer fails in the way that the customer's name selects.
FAULTY_WORKER = """
import os, signal, tasks

def write_export(customer, token, write=tasks.write_export):
    with open(customer, "a") as tokens:
        first = tokens.tell() == 0
        print(token, file=tokens)
    if first and customer == "error":
        raise ConnectionResetError
    if first and customer == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    return write(customer, token)

app, tasks.write_export = tasks.app, write_export
"""


@pytest.fixture
def tasks(sandbox, client, redis, monkeypatch):
    """Import the Celery recipe."""
    url = sandbox.map_ports("redis://127.0.0.1:7430")
    sandbox.env.update(CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
    tasks = import_recipe("tasks", sandbox, monkeypatch)
    with tasks.client:
        yield tasks


def test_celery_with_retry_and_redelivery(sandbox, client, tasks):
    def runs(customer):
        return [int(token) for token in (sandbox.home / customer).read_text().split()]

    results = {name: tasks.request_export(name) for name in ("acme", "error", "crash")}
    assert tasks.request_export("acme") is None

    (sandbox.home / "faulty.py").write_text(FAULTY_WORKER)
    spawn_python(sandbox, "celery --app faulty worker --concurrency 2")

    # The key passes from the failed run to its retry, so a waiter gets it only after both.
    with client.lock("export:error", wait=60):
        assert len(runs("error")) == 2

    # The redelivered task waits for the crashed worker's lease, which this cuts short.
    eventually(lambda: results["crash"].state == "RETRY")
    assert runs("crash") == [client.inspect("export:crash").token]
    client.force_release("export:crash")

    for name, result in results.items():
        assert result.get(timeout=60) == f"exported {name}"
        assert not client.locked(f"export:{name}")
    assert len(runs("acme")) == 1
    assert len(runs("crash")) == 2


def test_celery_releases_a_revoked_task(sandbox, client, tasks):
    # The worker consumes the task's queue only after it has received the revocation.
    spawn_python(sandbox, "celery --app tasks worker -c 1 --queues other --without-mingle")
    control = tasks.app.control
    eventually(lambda: control.ping(limit=1))

    result = tasks.request_export("acme")
    assert control.revoke(result.id, reply=True, timeout=30, limit=1)
    control.add_consumer("celery")

    eventually(lambda: result.state == "REVOKED")
    client.acquire("export:acme", wait=10).release()


def test_celery_releases_a_task_that_cannot_be_queued(client, tasks, monkeypatch):
    monkeypatch.setattr(tasks.export, "delay", Mock(side_effect=OSError))
    with pytest.raises(OSError):
        tasks.request_export("acme")
    assert not client.locked("export:acme")


def test_celery_worker_logs_a_wrong_address(sandbox, tasks, capfd):
    result = tasks.request_export("acme")
    address = sandbox.map_ports("127.0.0.1:7439")
    sandbox.env["FAIRLOCK_SERVERS"] = address
    spawn_python(sandbox, "celery --app tasks worker -c 1 --without-mingle")

    eventually(lambda: result.state == "RETRY")
    # Celery stores the state before it sends the signal.
    eventually(lambda: address in capfd.readouterr().err)


def test_eager_celery_task_logs_no_loss(sandbox, client):
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    program = (
        "import tasks, time; tasks.app.conf.task_always_eager = True; "
        "print(tasks.request_export('acme').get()); time.sleep(0.2)"  # Logging is asynchronous.
    )
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = sandbox.spawn(sys.executable, "-B", "-c", program, **pipes)
    assert process.communicate() == ("exported acme\n", "")


def test_leader_is_replaced_soon_after_an_outage(sandbox):
    server = sandbox.serve()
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
    assert election.leader().value == "new"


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
    first = spawn_python(sandbox, LEADING_SERVERS[server])

    # The first server leads, and the second is a standby.
    eventually(lambda: client.locked("scheduler"))
    name = leader()

    second = spawn_python(sandbox, LEADING_SERVERS[server])
    await_standby()

    # Both campaign again after losing the lock, so the leadership returns to the first.
    for _ in first, second:
        client.force_release("scheduler")
        await_standby()
    assert leader() == name

    # The lease has at least 6 s left when a process exits, so only a resignation passes this.
    first.terminate()
    first.wait()
    assert leader() != name

    second.terminate()
    # uvicorn ends by the signal, which skips atexit.
    assert second.wait() == (-signal.SIGTERM if server == "uvicorn" else 0)
    assert not client.locked("scheduler")


FAILING_LEADER = """
import fairlock, web_leader
from unittest.mock import Mock

web_leader.schedule_jobs = Mock(side_effect=[OSError("database down"), SystemExit(0)])
web_leader.lead(fairlock.Client().election("scheduler"))
"""


def test_web_leader_outlives_a_failed_job(sandbox, client):
    (sandbox.home / "failing_leader.py").write_text(FAILING_LEADER)
    assert spawn_python(sandbox, "failing_leader").wait() == 0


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


@pytest.mark.parametrize("language", ["c", "node", "python", "rust"])
def test_election_example(sandbox, client, language):
    source = RECIPES.parent / language / "leader_election"
    bindings = RECIPES.parents[1] / "bindings"
    build = Path(os.environ["FAIRLOCK_BIN"]).parent
    if language == "c":
        command = [sandbox.home / "example"]
        flags = [f"-I{bindings}/c/include", "-pthread", "-ldl", "-lm", "-o", *command]
        subprocess.run(["cc", f"{source}.c", build / "libfairlock_c.a", *flags], check=True)
    elif language == "node":
        install_node_packages(sandbox)
        command = ["node", shutil.copy(f"{source}.mjs", sandbox.home)]
    elif language == "python":
        command = [sys.executable, f"{source}.py"]
    else:
        command = [build / "leader_election"]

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

    if language != "c":  # That example pauses before each step of its work instead.
        deposed = time.monotonic()
        client.force_release("leader")
        assert alpha.stdout.readline() == "alpha steps down\n"
        assert alpha.stdout.readline() == "alpha is the leader\n"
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


def start_backend(sandbox, n, options, *, reachable=False):
    """Start one of the three nodes behind HAProxy. By default, it advertises an unused port."""
    return sandbox.serve(
        f"--peers 127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423 --node 127.0.0.1:742{n} "
        f"--admin 127.0.0.1:743{n} --advertise 127.0.0.1:742{n if reachable else n + 3} "
        f"--data-dir {n} {options}"
    )


def is_ready(sandbox, n):
    try:
        urlopen(f"http://127.0.0.1:{sandbox.ports[7430 + n]}/readyz").close()
    except HTTPError as error:
        error.close()
        return False
    return True


def start_backends(sandbox, options, *, reachable=False):
    nodes = [start_backend(sandbox, n, options, reachable=reachable) for n in (1, 2, 3)]
    eventually(lambda: all(is_ready(sandbox, n) for n in (1, 2, 3)))
    return nodes


def start_haproxy(sandbox, edit=lambda recipe: recipe):
    """Start HAProxy, and return a function that waits until it has logged a text."""
    config = sandbox.home / "haproxy.cfg"
    log = sandbox.home / "haproxy.log"
    config.write_text(sandbox.map_ports(edit((RECIPES / "haproxy/haproxy.cfg").read_text())))
    with log.open("w") as stderr:
        sandbox.spawn("haproxy", "-db", "-n", "200", "-f", config, stderr=stderr)
    eventually(lambda: sandbox.connect(7420))
    return lambda text: eventually(lambda: text in log.read_text())


def test_haproxy_keeps_raft_node_without_leader(sandbox):
    # Without a majority, the election lasts for as long as the test needs.
    for node in start_backends(sandbox, "--cluster-mode raft")[1:]:
        node.kill()
    eventually(lambda: not is_ready(sandbox, 1))

    wait_for_log = start_haproxy(sandbox)
    # HAProxy staggers its first checks in the order of the servers.
    wait_for_log("fairlock/c is DOWN")
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        assert client.status().active is None


@pytest.mark.parametrize("is_service", [False, True], ids=["recipe", "like the chart's Service"])
def test_holder_behind_haproxy_returns_to_restarted_node(sandbox, is_service):
    # Only a returning holder can end the restarted node's wait for its peers.
    options = "--discovery-timeout 10m"
    nodes = start_backends(sandbox, options, reachable=is_service)
    check = "/readyz" if is_service else "/healthz"
    wait_for_log = start_haproxy(sandbox, lambda recipe: recipe.replace("/healthz", check))

    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        lock = client.acquire("job", lease=600)
        for node in reversed(nodes):
            node.terminate()
            node.wait()
        wait_for_log("has no server available")

        start_backend(sandbox, 1, options, reachable=is_service)
        eventually(lambda: is_ready(sandbox, 1))
        assert lock.release()


def test_haproxy_across_failover(sandbox):
    nodes = start_backends(sandbox, "--sync-standbys 2")
    start_haproxy(sandbox)
    clients = [fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) for _ in range(9)]
    locks = [client.acquire(f"job:{n}", lease=120) for n, client in enumerate(clients)]

    nodes[0].kill()
    for client, lock in zip(clients, locks, strict=True):
        with client:
            lock.renew()
            assert lock.release()


@pytest.fixture
def versions(client, redis):
    """The lock that each version of a migrating application takes."""
    return {
        "old": lambda wait=60: redis.lock("counter", timeout=60, blocking_timeout=wait),
        "both": lambda wait=60: both_locks(client, redis, "counter", timeout=60, wait=wait),
        "new": lambda wait=60: client.lock("counter", wait=wait),
    }


@pytest.mark.parametrize(
    ("pair", "total"), [("old both", 20), ("both new", 20), ("old new", 10)], ids=str
)
def test_migration_loses_updates_only_if_it_skips_a_step(redis, versions, pair, total):
    def increment(version, both_have_read):
        with versions[version]():
            value = int(redis.get("value") or 0)
            # Two holders meet here, so an overlap always loses an update.
            with suppress(threading.BrokenBarrierError):
                both_have_read.wait()
            redis.set("value", value + 1)

    with ThreadPoolExecutor(2) as pool:
        for _ in range(10):
            barrier = threading.Barrier(2, timeout=60 if pair == "old new" else 0.2)
            list(pool.map(increment, pair.split(), [barrier] * 2))
    assert int(redis.get("value")) == total


@pytest.mark.parametrize(("holder", "error"), [("old", LockError), ("new", fairlock.WaitTimeout)])
@pytest.mark.parametrize("wait", [0, 0.2])
def test_migration_timeout_leaves_no_lock(client, redis, versions, holder, error, wait):
    with versions[holder](), ThreadPoolExecutor(1) as pool, pytest.raises(error):
        pool.submit(versions["both"](wait)(Mock())).result()

    assert not client.locked("counter")
    assert not redis.exists("counter")


def test_migration_has_one_wait_limit(client, redis, versions, monkeypatch):
    with ThreadPoolExecutor(1) as pool, versions["new"]() as holder:
        monkeypatch.setattr(redis, "lock", Mock(wraps=redis.lock))
        entered = pool.submit(versions["both"](60)(Mock()))
        eventually(lambda: client.inspect("counter").waiters == 1)
        time.sleep(0.5)
        # The old lock's timeout does not run during this wait.
        assert not redis.exists("counter")
        holder.release()
        entered.result()

    # Redis gets only what remains of the 60 s after the sleep.
    assert 0 < redis.lock.call_args.kwargs["blocking_timeout"] < 59.5


def test_migration_notices_a_loss_during_the_second_wait(client, redis, versions, caplog):
    work = Mock()
    with ThreadPoolExecutor(1) as pool:
        with versions["old"]():
            entered = pool.submit(versions["both"]()(work))
            # A second SET shows that the new thread has the first lock, and waits for Redis.
            eventually(lambda: redis.info("commandstats")["cmdstat_set"]["calls"] > 1)
            client.force_release("counter")
            eventually(lambda: "lock lost" in caplog.text)
        with pytest.raises(fairlock.LockLost):
            entered.result()

    assert not work.called
    assert not redis.exists("counter")


def test_migration_frees_the_key_of_a_hung_worker(client, redis):
    options = dict(lease=1, keep_alive=True, max_hold=1, raise_on_lost=False)
    with both_locks(client, redis, "k", timeout=60, wait=5, **options):
        eventually(lambda: not client.locked("k"))


def test_migration_reports_that_the_old_lock_expired(client, redis):
    with pytest.raises(LockNotOwnedError), both_locks(client, redis, "k", timeout=0.1, wait=5):
        eventually(lambda: not redis.exists("k"))
    assert not client.locked("k")


def visit_concurrently(sandbox, client, paths):
    """Send request N in trace N, and let all of them wait for the key. Return the responses."""

    def visit(number, path):
        headers = {"traceparent": f"00-{number:032x}-{number:016x}-01"}
        url = sandbox.map_ports(f"http://127.0.0.1:7430{path}")
        with urlopen(Request(url, method="POST", headers=headers)) as response:
            return json.load(response)

    eventually(lambda: sandbox.connect(7430))
    with ThreadPoolExecutor(len(paths)) as pool, client.lock("visits:home"):
        responses = pool.map(visit, range(1, len(paths) + 1), paths)
        eventually(lambda: client.inspect("visits:home").waiters == len(paths))
    return list(responses)


def test_python_requests_have_their_own_spans(sandbox, client, monkeypatch):
    telemetry = import_recipe("telemetry", sandbox, monkeypatch)
    sandbox.cleanup.callback(fairlock.opentelemetry.uninstrument)
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    server = uvicorn.Server(
        uvicorn.Config(telemetry.app, port=sandbox.ports[7430], log_config=None)
    )

    with telemetry.client, ThreadPoolExecutor(1) as pool:
        pool.submit(server.run)
        try:
            counts = visit_concurrently(sandbox, client, ["/blocking/home", "/async/home"] * 10)
        finally:
            server.should_exit = True
    assert sorted(counts) == list(range(1, 21))

    # Each wait is a child of its request's span.
    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
    waits = [span for span in spans.values() if span.name == "fairlock.acquire" and span.parent]
    assert all(
        spans[wait.parent.span_id].context.trace_id == wait.context.trace_id for wait in waits
    )

    # Tokens increase with each grant, so they identify the request that each span belongs to.
    waits.sort(key=lambda wait: int(wait.attributes["fairlock.token"]))
    assert [counts[wait.context.trace_id - 1] for wait in waits] == list(range(1, 21))

    # All the waits overlapped.
    assert max(wait.start_time for wait in waits) < min(wait.end_time for wait in waits)


@pytest.mark.parametrize("failing", ["nothing", "onStart", "onEnd", "record"])
def test_node_requests_have_their_own_spans(sandbox, client, failing):
    install_node_packages(sandbox)
    shutil.copy(RECIPES / "opentelemetry/telemetry.mjs", sandbox.home)
    app = shutil.copy(Path(__file__).with_name("traced_app.mjs"), sandbox.home)
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    process = sandbox.spawn("node", app, str(sandbox.ports[7430]), failing, **pipes)

    counts = visit_concurrently(sandbox, client, ["/home"] * 20)
    assert sorted(counts) == list(range(1, 21))

    # Closing its input makes the application fail to acquire `held` three times, and report.
    with client.lock("held"):
        output, errors = process.communicate()
        holder = client.holders("held").first[0].name
    assert (process.returncode, errors) == (0, "")
    assert not client.locked("visits:home")

    # A failure of the SDK is logged, and has not affected any request.
    report = json.loads(output)
    assert (report["errors"] > 0) == (failing != "nothing")
    if failing != "nothing":
        return

    acquires = [span for span in report["spans"] if span["name"] == "fairlock.acquire"]
    *waits, tried, timeout, aborted = acquires

    # Each wait is a child of its request's span, and the tokens follow the order of the visits.
    requests = {span["trace"]: span["id"] for span in report["spans"] if span["name"] == "request"}
    assert all(wait["parent"] == requests[wait["trace"]] for wait in waits)
    waits.sort(key=lambda wait: int(wait["attributes"]["fairlock.token"]))
    assert [counts[int(wait["trace"], 16) - 1] for wait in waits] == list(range(1, 21))

    def summary(span):
        return {name.removeprefix("fairlock."): v for name, v in span["attributes"].items()}

    held = {"key": "held", "mode": "exclusive"}
    assert summary(tried) == held | {"outcome": "not_acquired"}
    assert summary(timeout) == held | {"outcome": "timeout", "holder": holder}
    assert summary(aborted) == held | {"outcome": "cancelled"}
    errors = [span["isError"] for span in (waits[0], tried, timeout, aborted)]
    assert errors == [False, False, True, False]

    points = {(p["name"], p["attributes"]["outcome"]): p for p in report["points"]}
    assert {name: point["count"] for name, point in points.items()} == {
        ("fairlock.client.wait", "granted"): 20,
        ("fairlock.client.wait", "not_acquired"): 1,
        ("fairlock.client.wait", "timeout"): 1,
        ("fairlock.client.wait", "cancelled"): 1,
        ("fairlock.client.hold", "released"): 20,
    }

    # A visit holds the lock for about 10 ms, and the unit is seconds.
    hold = points["fairlock.client.hold", "released"]
    assert 0.005 < hold["min"] < 1
    assert hold["buckets"]["boundaries"][0] == 0.001


def test_node_instrumentation_starts_and_stops(sandbox, client):
    install_node_packages(sandbox)
    program = shutil.copy(Path(__file__).with_name("instrument.mjs"), sandbox.home)
    assert sandbox.spawn("node", program).wait() == 0
