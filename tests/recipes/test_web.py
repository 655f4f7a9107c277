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

DEPOSIT_BODY = b'{"amount": 1}'
JSON_HEADERS = {"Content-Type": "application/json"}
# A stopped server must exit within this many seconds. It is a generous margin.
EXIT_TIMEOUT = 20


class App:
    """A running web recipe. The tests use account 1, and account 2 shows that it responds."""

    def __init__(self, process, url):
        self.process = process
        self.url = url

    def deposit(self, account, action="deposit"):
        """Deposit 1, or a bonus of 10, and return the new balance."""
        request = Request(f"{self.url}/accounts/{account}/{action}", DEPOSIT_BODY, JSON_HEADERS)
        with urlopen(request) as response:
            return json.load(response)["balance"]


@pytest.fixture
def app(sandbox, client, db, framework):
    """Start the recipe for `framework`, and wait for a first deposit to account 2 to succeed."""
    if framework == "express":
        install_node_packages(sandbox)
        sandbox.env["PORT"] = sandbox.map_ports("7430")
        process = sandbox.spawn("node", shutil.copy(RECIPES / "express/express.mjs", sandbox.home))
    else:
        (sandbox.home / "settings.py").write_text(DJANGO_SETTINGS)
        sandbox.env["DJANGO_SETTINGS_MODULE"] = "settings"
        process = spawn_python(sandbox, WEB_SERVERS[framework])

    prefix = "/async" if framework == "django-async" else ""
    app = App(process, sandbox.map_ports(f"http://127.0.0.1:7430{prefix}"))
    eventually(lambda: app.deposit(account=2))
    return app


def stored(db):
    """Return the balance of account 1 and the number of its deposits."""
    [balance] = db.execute("SELECT balance FROM accounts WHERE id = 1").fetchone()
    [deposits] = db.execute("SELECT count(*) FROM deposits WHERE account = 1").fetchone()
    return {"balance": balance, "deposits": deposits}


@each_framework
def test_concurrent_deposits_are_all_stored(db, app):
    # The exact numbers do not matter, as long as many deposits overlap.
    count = 40
    with ThreadPoolExecutor(max_workers=6) as pool:
        balances = pool.map(app.deposit, [1] * count)

    assert sorted(balances) == list(range(1, count + 1))
    assert stored(db) == {"balance": count, "deposits": count}


@pytest.mark.parametrize("framework", ["django"])
def test_atomic_requests_loses_no_update(client, db, app):
    """The view's transaction commits after its block, in several processes and threads."""
    count = 100
    with ThreadPoolExecutor(max_workers=6) as pool:
        balances = pool.map(app.deposit, [1] * count, ["bonus"] * count)

    assert sorted(balances) == [10 * number for number in range(1, count + 1)]
    assert stored(db)["balance"] == 10 * count
    assert not client.locked("account:1")


@pytest.mark.parametrize("framework", ["express"])
def test_sigterm_lets_requests_finish(client, db, app):
    with ThreadPoolExecutor(1) as pool:
        with client.lock("account:1"):
            balance = pool.submit(app.deposit, account=1)
            eventually(lambda: client.inspect("account:1").waiters == 1)
            app.process.terminate()
        assert balance.result() == 1

    assert app.process.wait(EXIT_TIMEOUT) == 0
    assert not client.locked("account:1")


@pytest.mark.parametrize("framework", ["express"])
def test_sigterm_ends_busy_keep_alive_connection(sandbox, client, db, app):
    # Few requests can precede the handling of the signal, so this is a generous margin.
    max_requests = 100

    connection = HTTPConnection(sandbox.map_ports("127.0.0.1:7430"))
    with closing(connection), client.lock("account:1") as lock:
        # The signal is sent while a request is in flight.
        connection.request("POST", "/accounts/1/deposit", DEPOSIT_BODY, JSON_HEADERS)
        eventually(lambda: client.inspect("account:1").waiters == 1)
        app.process.terminate()
        lock.release()

        # The server closes the connection although the client keeps sending requests.
        with pytest.raises(ConnectionError):
            for _ in range(max_requests):
                connection.getresponse().read()
                connection.request("POST", "/accounts/1/deposit", DEPOSIT_BODY, JSON_HEADERS)

    assert app.process.wait(EXIT_TIMEOUT) == 0


# Delays the commit of a new balance for as long as the test holds advisory lock 1.
DELAY_COMMIT = """
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER delay AFTER UPDATE OF balance ON accounts INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION delay();
SELECT pg_advisory_lock(1);
"""


@each_framework
def test_commit_precedes_release_and_succeeds_after_a_loss(client, db, app):
    db.execute(DELAY_COMMIT)

    with ThreadPoolExecutor(1) as pool:
        balance = pool.submit(app.deposit, account=1)
        try:
            # While the commit is blocked, the handler must still hold the lock. Take it away.
            eventually(lambda: db.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
            assert client.force_release("account:1"), "released before the commit"
        finally:
            db.execute("SELECT pg_advisory_unlock(1)")

        # The deposit commits, so the response must report success despite the loss.
        assert balance.result() == 1
    assert stored(db) == {"balance": 1, "deposits": 1}


# A higher token appears between the handler's read and its write, as a side effect of the read.
OVERTAKE = """
CREATE FUNCTION overtake() RETURNS boolean LANGUAGE sql
    AS 'UPDATE fairlock_fence SET token = token + 1; SELECT true';
ALTER TABLE accounts RENAME TO stored_accounts;
CREATE VIEW accounts AS SELECT * FROM stored_accounts WHERE overtake();
"""


@each_framework
def test_stale_deposit_is_rejected_and_not_stored(db, app):
    db.execute(OVERTAKE)
    with pytest.raises(HTTPError, match="503"):
        app.deposit(account=1)
    assert stored(db) == {"balance": 0, "deposits": 0}


@pytest.mark.parametrize("framework", ["flask", "flask-preload"])
def test_gevent_worker_serves_requests_while_others_wait(client, app):
    concurrency = 6  # The server's two workers can have more than two waiters only if they yield.
    count = 3 * concurrency

    with ThreadPoolExecutor(concurrency) as pool:
        with client.lock("account:1"):
            # The recipe gives up after waiting for 5 s.
            with pytest.raises(HTTPError, match="503"):
                app.deposit(account=1)

            balances = pool.map(app.deposit, [1] * count)
            eventually(lambda: client.inspect("account:1").waiters == concurrency)
            assert app.deposit(account=2) == 2  # The fixture has made the first deposit.

        assert sorted(balances) == list(range(1, count + 1))


# The recipe's handler without the commit inside its block.
LATE_HANDLER = """
@recipe.app.post("/accounts/{account}/late")
async def late(account: int, session=recipe.Depends(recipe.get_session)):
    async with recipe.client.lock(f"account:{account}"):
        (await session.get_one(recipe.Account, account)).balance += 10
"""


# Each of two accounts receives a deposit of 1, or a bonus of 10. Both late commits come from the
# same line, which is reported only once.
@pytest.mark.parametrize(
    ("name", "action", "balance", "warnings"),
    [("api", "deposit", 2, 0), ("bonus", "bonus", 20, 0), ("bonus", "late", 20, 1)],
)
def test_fastapi_reports_only_a_late_commit(sandbox, client, db, name, action, balance, warnings):
    program = f"""
import fairlock.sqlalchemy, uvicorn, {name} as recipe
{LATE_HANDLER if action == "late" else ""}
fairlock.sqlalchemy.warn_on_late_commit(recipe.engine)
uvicorn.run(recipe.app, port={sandbox.ports[7430]})
"""
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    process = sandbox.spawn(sys.executable, "-B", "-c", program, stderr=subprocess.PIPE)
    eventually(lambda: sandbox.connect(7430))

    for account in 1, 2:
        url = sandbox.map_ports(f"http://127.0.0.1:7430/accounts/{account}/{action}")
        urlopen(Request(url, DEPOSIT_BODY, JSON_HEADERS)).close()
    eventually(lambda: db.execute("SELECT sum(balance) FROM accounts").fetchone() == (balance,))

    process.kill()
    _, log = process.communicate()
    assert log.count("released before SQLAlchemy committed") == warnings
    assert log.count("(<string>:") == warnings, "each warning names the handler's line"


@pytest.mark.parametrize("framework", ["fastapi"])
def test_fastapi_with_more_waiters_than_connections(client, app):
    """SQLAlchemy's default pool has at most 15 connections, so a waiter must not hold one."""
    waiters = 60
    with ThreadPoolExecutor(waiters) as pool:
        with client.lock("account:1"):
            balances = pool.map(app.deposit, [1] * waiters)
            eventually(lambda: client.inspect("account:1").waiters == waiters)
            assert app.deposit(account=2) == 2  # The fixture has made the first deposit.

        assert sorted(balances) == list(range(1, waiters + 1))
    assert not client.locked("account:1")


def test_abandoned_stream_releases_its_lock(sandbox, client):
    spawn_python(sandbox, "uvicorn stream:app --port 7430")
    url = sandbox.map_ports("http://127.0.0.1:7430/chats/1/reply")

    # Read the first three lines of the reply, which count from `word 0`, and disconnect.
    with eventually(lambda: urlopen(url)) as response:
        lines = [response.readline() for _ in range(3)]
        assert lines[-1] == b"word 2\n"
        assert client.locked("chat:1")

    # The whole reply takes 100 s, so it cannot finish during this wait.
    client.acquire("chat:1", wait=20).release()
