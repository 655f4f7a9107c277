"""Fixtures for the fencing tests. holders.py describes workers and the reference holder.

The servers and the workers start on first use, and are shared by all tests.
"""

import contextlib
import functools
import itertools
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

import fairlock
from holders import NAMESPACE, Reference, Worker
from polling import wait_for
from servers import DATABASES, start_nodes, table_sql

ALL = tuple(DATABASES)
# MySQL differs from MariaDB in its SQL, which the core writes, so two helpers are enough for it.
MOST = ("postgresql", "mariadb", "sqlite")
# The workers of workers.sh that run a helper, and the databases that each is tested with.
WORKERS = {
    "python-dbapi": ALL,
    "python-django": MOST,
    "python-sqlalchemy": MOST,
    "python-sqlalchemy-async": MOST,
    "node": ("postgresql",),
    "java-jdbc": MOST,
    "java-spring": MOST,
    "go": ALL,
}
# Builds the workers in the background, one at a time.
BUILDER = ThreadPoolExecutor(1)
KEYS = (f"account:{number}" for number in itertools.count())
# A token's term counts seconds, and lies above its low 32 bits (Fencing tokens 1 and 3).
TOKENS_PER_HOUR = 3600 << 32


class Node(NamedTuple):
    address: str
    client: fairlock.Client


def pytest_configure(config):
    config.addinivalue_line(
        "markers", "nightly: takes minutes to build, so only `-m nightly` runs it"
    )
    config.addinivalue_line("markers", "dialects(*names): run only on databases of these dialects")


def pytest_generate_tests(metafunc):
    """Run a test with each worker if it uses `worker`, and on each database if it uses `db`."""
    marker = metafunc.definition.get_closest_marker("dialects")
    dialects = [name for name in ALL if not marker or DATABASES[name].dialect in marker.args]

    # The arguments that the test parametrizes itself are left alone.
    own = set()
    for mark in metafunc.definition.iter_markers("parametrize"):
        names = mark.args[0]
        own.update(names.replace(",", " ").split() if isinstance(names, str) else names)
    if "dialect" not in metafunc.fixturenames or "dialect" in own:
        return

    if "language" in metafunc.fixturenames and "language" not in own:
        pairs = [(name, d) for name in WORKERS for d in WORKERS[name] if d in dialects]
        metafunc.parametrize(("language", "dialect"), pairs)
    else:
        metafunc.parametrize("dialect", dialects)


def pytest_collection_modifyitems(items):
    """Run the tests that need a worker last, so that the workers can be built meanwhile."""
    items.sort(key=lambda item: "workers" in item.fixturenames)


@pytest.fixture(scope="session", autouse=True)
def build_workers(request):
    """Build the selected workers while the tests that need none run."""
    for item in request.session.items:
        if "language" in item.fixturenames:
            build_worker(item.callspec.params["language"])


@pytest.fixture(scope="session")
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture(scope="session")
def nodes(cleanup):
    """Three active nodes of one cluster, in the order of their tokens."""

    def token(node):
        with node.client.lock("probe") as lock:
            return lock.token

    def advance(node, hours):
        """Report a later token in a hello, so that the node passes it (Fencing tokens 6)."""
        seen = token(node) + hours * TOKENS_PER_HOUR
        with socket.create_connection(tuple(node.address.split(":"))) as connection:
            connection.sendall(f"H 1 seen={seen}\n".encode())
            wait_for(lambda: token(node) > seen)

    addresses = start_nodes(cleanup, 3)
    clients = [cleanup.enter_context(fairlock.Client(a, retry_for=60)) for a in addresses]
    nodes = list(map(Node, addresses, clients))

    # Terms near the wall clock would overtake each other when they are renewed (Fencing tokens 3).
    advance(nodes[1], hours=24)
    advance(nodes[2], hours=48)
    return nodes


@pytest.fixture(scope="session")
def server(nodes):
    """The address of the node that all tests use. The other two are for split brains."""
    return nodes[1].address


@pytest.fixture(scope="session")
def client(nodes):
    """A client of `server`, without a namespace."""
    return nodes[1].client


@pytest.fixture(scope="session")
def databases(cleanup):
    """Return a function that finds or starts the database of a name."""
    return functools.cache(lambda dialect: DATABASES[dialect](cleanup))


@pytest.fixture
def db(databases, dialect):
    database = databases(dialect)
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
    with client.lock(key, lease=45) as lock:
        yield lock


@pytest.fixture
def autocommit():
    """The mode of a Python driver's connection, unless the test parametrizes it."""
    return False


@pytest.fixture
def force_release(client):
    """Return a function that takes a key away from a worker or a reference holder."""
    return lambda key: client.force_release(NAMESPACE + key)


@pytest.fixture
def background():
    """Submit a call that blocks. After a failure, closing the connections ends it."""
    pool = ThreadPoolExecutor(8)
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
        for balance in range(20):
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
    return build_worker(name).result().splitlines()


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
            command = worker_command(name)
            if not command:
                pytest.skip("the toolchain is missing")

            worker = Worker([*command, db.url], server)
            running[name, db] = worker
            assert worker.receive() == "ready"

            # Warm up, because loading code could exceed the idle limit of a short lease.
            worker.deposit(next(KEYS))
            db.clear()
        return running[name, db]

    failures = request.session.testsfailed
    yield get

    # A failed test may leave a worker inside a transaction.
    if request.session.testsfailed > failures:
        for entry in used & running.keys():
            running.pop(entry).close()


@pytest.fixture
def worker(workers, language):
    return workers(language)


@pytest.fixture
def commit_gate(db):
    """Return a context manager in which the commits of deposits block."""

    @contextlib.contextmanager
    def gate(close, open):
        with contextlib.closing(db.connect()) as connection:
            connection.sql(close)
            yield
            connection.sql(open)

    if db.dialect == "mysql":
        return lambda: gate("FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES")

    # On PostgreSQL, a deferred trigger runs during the commit and waits for an advisory lock.
    if not db.sql("SELECT to_regproc('gate')"):
        db.sql("""
            CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END'
        """)
        db.sql("""
            CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON ledger INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION gate()
        """)
    return lambda: gate("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)")
