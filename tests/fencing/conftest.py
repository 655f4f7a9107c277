"""Fixtures for the fencing tests. holders.py describes workers and the reference holder.

The servers and the workers start on first use, and are shared by all tests.
"""

import contextlib
import functools
import itertools
import socket
import subprocess
import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import django
import pytest
import sqlalchemy as sa
from django.conf import settings
from django.db import connections

import fairlock
from holders import NAMESPACE, Reference, Worker
from polling import wait_for
from servers import DATABASES, start_nodes, table_sql

ALL_DATABASES = tuple(DATABASES)
# MySQL differs from MariaDB in its SQL, which the core writes, so two helpers are enough for it.
WITHOUT_MYSQL = ("postgresql", "mariadb", "sqlite")
# The workers of workers.sh that run a helper, and the databases that each is tested with.
WORKERS = {
    "python-dbapi": ALL_DATABASES,
    "python-django": WITHOUT_MYSQL,
    "python-sqlalchemy": WITHOUT_MYSQL,
    "python-sqlalchemy-async": WITHOUT_MYSQL,
    "node": ("postgresql",),
    "java-jdbc": WITHOUT_MYSQL,
    "java-spring": WITHOUT_MYSQL,
    "go": ALL_DATABASES,
}
# A control calls no helper, so with any other worker it repeats what this one shows.
CONTROL_WORKER = "python-dbapi"
# Builds the workers in the background, one at a time.
BUILDER = ThreadPoolExecutor(1)
KEYS = (f"account:{number}" for number in itertools.count())
# A token's term counts seconds, and lies above its low 32 bits (Fencing tokens 1 and 3).
TOKENS_PER_HOUR = 3600 << 32
# How long a client retries a request, in seconds. Generous, for a loaded machine.
RETRY_FOR = 60
# The lease of `lock` in seconds, and so the idle limit of its transactions. Generous too.
LOCK_LEASE = 45
# More threads than any test needs at once.
BACKGROUND_THREADS = 8
# Far more writes than the victim of a test's deadlock has made.
RIVAL_WRITES = 20
# The key of the PostgreSQL advisory lock behind `commit_gate`. Any number would do.
GATE_LOCK = 1


class Node(NamedTuple):
    address: str
    client: fairlock.Client


class Nodes(NamedTuple):
    lower: Node
    middle: Node
    higher: Node


def pytest_configure(config):
    config.addinivalue_line(
        "markers", "nightly: takes minutes to build, so only `-m nightly` runs it"
    )
    config.addinivalue_line("markers", "repeat: repeats another test, so only `-m repeat` runs it")
    config.addinivalue_line("markers", "dialects(*names): run only on databases of these dialects")


def parametrized_names(test):
    """Return the arguments that a test parametrizes itself."""
    result = set()
    for mark in test.iter_markers("parametrize"):
        names = mark.args[0]
        result.update(names.replace(",", " ").split() if isinstance(names, str) else names)
    return result


def pytest_generate_tests(metafunc):
    """Run a test on each database if it uses `db`, and with each worker if it uses `worker`.

    Those fixtures depend on `db_name` and `worker_name`, which a test can also parametrize itself.
    """
    missing = set(metafunc.fixturenames) - parametrized_names(metafunc.definition)
    if "db_name" not in missing:
        return

    marker = metafunc.definition.get_closest_marker("dialects")
    db_names = [name for name in DATABASES if not marker or DATABASES[name].dialect in marker.args]

    if "worker_name" in missing:
        pairs = [
            (worker_name, db_name)
            for worker_name, supported in WORKERS.items()
            for db_name in supported
            if db_name in db_names
        ]
        metafunc.parametrize(("worker_name", "db_name"), pairs)
    else:
        metafunc.parametrize("db_name", db_names)


def pytest_itemcollected(item):
    """Mark the controls that differ from another only in their worker."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    is_control = item.path.name == "test_helpers.py" and parameters.get("fenced") is False
    if is_control and parameters["worker_name"] != CONTROL_WORKER:
        item.add_marker("repeat")


def pytest_collection_modifyitems(items):
    """Run the tests that need a worker last, so that the workers can be built meanwhile."""
    items.sort(key=lambda item: "workers" in item.fixturenames)


@pytest.fixture(scope="session", autouse=True)
def build_workers(request):
    """Build the selected workers while the tests that need none run."""
    for item in request.session.items:
        if "worker_name" in item.fixturenames:
            build_worker(item.callspec.params["worker_name"])


@pytest.fixture(scope="session")
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture(scope="session")
def nodes(cleanup):
    """Three active nodes of one cluster, named after the order of their tokens."""

    def token(node):
        with node.client.lock("probe") as lock:
            return lock.token

    def advance(node, hours):
        """Report a later token in a hello, so that the node passes it (Fencing tokens 6)."""
        seen = token(node) + hours * TOKENS_PER_HOUR
        with socket.create_connection(tuple(node.address.split(":"))) as connection:
            connection.sendall(f"H 1 seen={seen}\n".encode())
            wait_for(lambda: token(node) > seen)

    def connect(address):
        client = cleanup.enter_context(fairlock.Client(address, retry_for=RETRY_FOR))
        return Node(address, client)

    lower, middle, higher = start_nodes(cleanup, 3)
    nodes = Nodes(lower=connect(lower), middle=connect(middle), higher=connect(higher))

    # Terms near the wall clock would overtake each other when they are renewed (Fencing tokens 3).
    advance(nodes.middle, hours=24)
    advance(nodes.higher, hours=48)
    return nodes


@pytest.fixture(scope="session")
def server(nodes):
    """The address of the node that all tests use. The other two are for split brains."""
    return nodes.middle.address


@pytest.fixture(scope="session")
def client(nodes):
    """A client of `server`, without a namespace."""
    return nodes.middle.client


@pytest.fixture(scope="session")
def databases(cleanup):
    """Return a function that finds or starts the database of a name."""
    return functools.cache(lambda name: DATABASES[name](cleanup))


@pytest.fixture
def db(databases, db_name):
    database = databases(db_name)
    database.clear()
    return database


@pytest.fixture
def without_table(db):
    """Drop the fence table, and restore it after the test.

    Request this before `reference`, whose open transactions would block the cleanup.
    """
    db.sql("DROP TABLE fairlock_fence")
    yield
    db.sql("DROP TABLE IF EXISTS fairlock_fence")
    db.sql(table_sql(db.dialect))


@pytest.fixture
def key():
    """A key that no other test uses."""
    return next(KEYS)


@pytest.fixture
def lock(client, key):
    """A held lock, without a namespace."""
    with client.lock(key, lease=LOCK_LEASE) as lock:
        yield lock


@pytest.fixture
def autocommit():
    """The mode of a Python driver's connection, unless the test parametrizes it."""
    return False


@pytest.fixture
def alias(db):
    """Add the database to Django's settings, with ATOMIC_REQUESTS, and return its alias."""
    if not settings.configured:
        settings.configure(ALLOWED_HOSTS=["*"], SECRET_KEY="test")
        django.setup()

    if db.dialect == "sqlite":
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": db.path}
    else:
        url = sa.make_url(db.url)
        database = {"ENGINE": f"django.db.backends.{db.dialect}", "NAME": url.database}
        database |= {"HOST": url.host, "PORT": url.port, "USER": url.username}

    # `configure_settings` fills in the defaults, but insists on a database named "default".
    configured = connections.configure_settings({"default": database | {"ATOMIC_REQUESTS": True}})
    connections.settings[db.dialect] = configured["default"]
    yield db.dialect

    connections[db.dialect].close()
    del connections[db.dialect]
    del connections.settings[db.dialect]


@pytest.fixture
def warned(monkeypatch):
    """The list of warnings, as in a process that has issued none."""
    monkeypatch.setattr("fairlock._atomic._warned", set())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", RuntimeWarning)
        yield caught


@pytest.fixture
def force_release(client):
    """Return a function that takes a key away from a worker or a reference holder."""
    return lambda key: client.force_release(NAMESPACE + key)


@pytest.fixture
def background():
    """Submit a call that blocks. After a failure, closing the connections ends it."""
    pool = ThreadPoolExecutor(BACKGROUND_THREADS)
    yield pool.submit
    pool.shutdown(wait=False)


@pytest.fixture
def reference(db, client):
    """Return a function that creates a holder which runs the core's SQL without a helper."""
    with contextlib.ExitStack() as stack:

        def create(isolation=None, client=client):
            return stack.enter_context(contextlib.closing(Reference(db, client, isolation)))

        yield create


@pytest.fixture
def deadlock(db, reference, background):
    """Return a function that makes a fenced transaction on MySQL the victim of a deadlock.

    Its argument is a function that runs a statement in that transaction.
    """

    def cause(execute):
        rival = reference()
        rival.begin(fenced=False)
        # InnoDB rolls back the transaction that has written less.
        for balance in range(RIVAL_WRITES):
            rival.write(balance)

        # The rival has the account's row, and waits for the victim's row of the fence table.
        blocked = background(rival.sql, "SELECT token FROM fairlock_fence FOR UPDATE")
        wait_for(db.has_waiters)

        # The victim closes the cycle. The type of the error depends on its driver.
        with pytest.raises(Exception, match="Deadlock"):
            execute("UPDATE account SET balance = 0")

        blocked.result()
        rival.rollback()

    return cause


@functools.cache
def build_worker(name):
    """Return a future of the worker's command, which is empty without its toolchain."""
    script = f"""
        . packaging/common.sh && . tests/fencing/workers.sh || exit
        ! has_toolchain {name} fencing || worker_command {name}
    """
    return BUILDER.submit(subprocess.check_output, ["bash", "-c", script], text=True)


def worker_command(name):
    """Wait until a worker is built, and return its command. Skip the test without a toolchain."""
    command = build_worker(name).result().splitlines()
    if not command:
        pytest.skip("the toolchain is missing")
    return command


@pytest.fixture(scope="session")
def running():
    """The workers that have been started, by name and database."""
    workers = {}
    yield workers
    for worker in workers.values():
        worker.close()


@pytest.fixture
def workers(request, running, db, server):
    """Return a function that finds or starts the worker of a name."""
    used = set()

    def get(name):
        used.add((name, db))
        if (name, db) not in running:
            worker = Worker([*worker_command(name), db.url], server)
            running[name, db] = worker
            assert worker.receive() == "ready"

            # Warm up, because loading code could exceed the idle limit of a short lease.
            worker.deposit(next(KEYS))
            db.clear()
        return running[name, db]

    earlier_failures = request.session.testsfailed
    yield get

    # A failed test may leave a worker inside a transaction.
    if request.session.testsfailed > earlier_failures:
        for entry in used & running.keys():
            running.pop(entry).close()


@pytest.fixture
def worker(workers, worker_name):
    return workers(worker_name)


@pytest.fixture
def commit_gate(db):
    """Return a context manager in which the commits of deposits block."""

    @contextlib.contextmanager
    def gate(block, unblock):
        with contextlib.closing(db.connect()) as connection:
            connection.sql(block)
            yield
            connection.sql(unblock)

    if db.dialect == "mysql":
        return lambda: gate("FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES")

    # On PostgreSQL, a deferred trigger runs during the commit and waits for an advisory lock.
    if not db.sql("SELECT to_regproc('gate')"):
        db.sql(f"""
            CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared({GATE_LOCK}); RETURN NULL; END'
        """)
        db.sql("""
            CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON ledger INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION gate()
        """)

    block = f"SELECT pg_advisory_lock({GATE_LOCK})"
    unblock = f"SELECT pg_advisory_unlock({GATE_LOCK})"
    return lambda: gate(block, unblock)
