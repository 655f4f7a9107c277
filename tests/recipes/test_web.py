"""The recipes for Django, Express, FastAPI and Flask, behind real web servers."""

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.error import HTTPError
from urllib.request import Request

import pytest

from harness import (
    DJANGO_SETTINGS,
    RECIPE_MODULES,
    RECIPES,
    eventually,
    install_node_packages,
    spawn_python,
    urlopen,
)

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
            # While the commit is blocked, the handler must still hold the lock. Take it away.
            eventually(lambda: db.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
            assert client.force_release("account:1"), "released before the commit"
        finally:
            db.execute("SELECT pg_advisory_unlock(1)")

        # The deposit commits, so the response must report success despite the loss.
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
def test_gevent_worker_serves_requests_while_others_wait(client, deposit):
    with ThreadPoolExecutor(6) as pool:
        with client.lock("account:1"):
            # The recipe gives up after waiting for 5 s.
            with pytest.raises(HTTPError, match="503"):
                deposit(1)
            balances = pool.map(deposit, [1] * 18)
            # Two workers can have six waiters only if waiting yields.
            eventually(lambda: client.inspect("account:1").waiters == 6)
            assert deposit(2) == 2
        assert sorted(balances) == list(range(1, 19))


# Each of two accounts receives a deposit of 1, or a bonus of 10. Both late commits come from the
# same line, which is reported only once.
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
    """SQLAlchemy's default pool has at most 15 connections, so a waiter must not hold one."""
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

    # The whole reply takes 100 s, so it cannot finish during this wait.
    client.acquire("chat:1", wait=20).release()
