"""A block that writes in a Django transaction keeps its key until that transaction ends."""

import asyncio
import contextlib
import contextvars
import gc
import os
import subprocess
import sys
import textwrap
import threading
import weakref

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connections, transaction
from django.test import TestCase

import fairlock
import fairlock.django
from fairlock import _django_hooks, _kept, _kept_request
from polling import wait_for
from python_support import ENTRY, READ, only_postgresql, query

# Only ends a wait that would otherwise hang, in seconds.
TIMEOUT = 20
# A lease or a time limit that a test waits out, in seconds.
SHORT = 0.5

pytestmark = pytest.mark.usefixtures("warned")
# The database makes no difference to most rules.
only_sqlite = pytest.mark.dialects("sqlite")


@pytest.fixture(autouse=True)
def set_limit(monkeypatch):
    """Return a function that sets the time limit. By default, the limit frees no key in time."""
    monkeypatch.setattr(_kept, "LIMIT", 3 * TIMEOUT)

    def set_to(seconds):
        monkeypatch.setattr(_kept, "LIMIT", seconds)
        # The existing timer may be sleeping until a later deadline.
        monkeypatch.setattr(_kept, "_timers", {})

    return set_to


@pytest.fixture
def write(alias):
    return lambda: query(connections[alias], ENTRY)


@pytest.fixture
def step(client, key, write):
    """Return a function that writes in a block, and returns the block's token."""

    def run(key=key, **options):
        with client.lock(key, **{"wait": TIMEOUT} | options) as lock:
            write()
        return lock.token

    return run


@pytest.fixture
def logged(caplog):
    """Return a function that returns the messages about kept keys."""
    return lambda: [text for text in caplog.messages if "before Django committed" in text]


@pytest.mark.parametrize("form", ["scope", "decorator", "with", "set", "reentered", "campaign"])
def test_key_is_kept_until_the_commit(db, alias, client, key, write, logged, form):
    with transaction.atomic(alias):
        with contextlib.ExitStack() as stack:
            match form:
                case "scope":
                    stack.enter_context(client.lock(key))
                case "with":
                    stack.enter_context(client.acquire(key))
                case "set":
                    stack.enter_context(client.lock_all([key, f"{key}:other"]))
                case "reentered":
                    stack.enter_context(client.lock(key))
                    stack.enter_context(client.lock(key, reentrant=True))
                case "campaign":
                    stack.enter_context(client.election(key).campaign("me"))
                case "decorator":
                    write = client.lock(key)(write)
            write()
        assert client.locked(key)

    assert not client.locked(key)
    assert db.totals()["deposits"] == 1
    assert logged() == []


@only_sqlite
def test_release_follows_the_commit_and_precedes_its_callbacks(db, alias, client, key, step):
    seen = []
    with transaction.atomic(alias):
        transaction.on_commit(lambda: seen.append(client.locked(key)), alias)
        step()
    assert seen == [False]


@only_postgresql
def test_key_is_held_during_a_slow_commit(db, alias, client, key, step, commit_gate, background):
    def request():
        with contextlib.closing(connections[alias]), transaction.atomic(alias):
            step()

    with commit_gate():
        response = background(request)
        wait_for(db.has_waiters)
        assert client.locked(key)

    response.result()
    assert not client.locked(key)


@only_postgresql
def test_failed_commit_releases(alias, client, key, step):
    with pytest.raises(IntegrityError), transaction.atomic(alias):
        table = "once (n integer UNIQUE DEFERRABLE INITIALLY DEFERRED)"
        query(connections[alias], f"CREATE TEMPORARY TABLE {table}")
        query(connections[alias], "INSERT INTO once VALUES (1), (1)")
        step()
        assert client.locked(key)
    assert not client.locked(key)


def test_rollback_and_close_release_but_a_savepoint_does_not(alias, client, key, step, logged):
    with contextlib.suppress(KeyError), transaction.atomic(alias):
        with contextlib.suppress(KeyError), transaction.atomic(alias):
            step()
            raise KeyError
        assert client.locked(key)

        # Django refuses this commit, so the transaction continues.
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit(alias)
        assert client.locked(key)
        raise KeyError
    assert not client.locked(key)

    with transaction.atomic(alias):
        step()
        connections[alias].close()
        assert not client.locked(key)
    assert logged() == []


def test_manual_transaction_keeps_the_key(alias, client, key, step):
    transaction.set_autocommit(False, alias)
    step()
    assert client.locked(key)
    transaction.commit(alias)
    assert not client.locked(key)


@only_postgresql
def test_key_waits_for_every_database(alias, client, key, write):
    with contextlib.closing(connections[alias].copy()) as second:
        second.set_autocommit(False)
        with transaction.atomic(alias), client.lock(key):
            write()
            query(second, ENTRY)

        assert client.locked(key)
        second.commit()
        assert not client.locked(key)


@only_sqlite
def test_other_blocks_release_at_once(alias, client, key, write, step):
    # In autocommit mode, and with the transaction inside the block, the write has committed.
    step()
    assert not client.locked(key)
    with client.lock(key):
        with transaction.atomic(alias):
            write()
        assert client.locked(key)
    assert not client.locked(key)

    with transaction.atomic(alias):
        # This block only reads, and sets a savepoint.
        write()
        with client.lock(key), transaction.atomic(alias):
            query(connections[alias], READ)
        assert not client.locked(key)

        for mode in {"shared": True}, {"limit": 2}:
            step(**mode)
            assert not client.locked(key)


@only_sqlite
def test_test_case_keeps_no_key(alias, client, key, step):
    class Case(TestCase):
        databases = {alias}

        def runTest(self):
            with transaction.atomic(alias):
                step()
            assert not client.locked(key)

    Case.setUpClass()
    try:
        Case().debug()
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()


@only_sqlite
def test_fence_exempts_only_its_own_lock(alias, client, key, write, step):
    lock = client.acquire(key)
    with fairlock.django.fenced(alias, lock):
        with lock:
            write()
        step(f"{key}:unfenced")

        assert not client.locked(key)
        assert client.locked(f"{key}:unfenced")


@only_sqlite
@pytest.mark.parametrize("is_inside", [True, False])
def test_manual_release_is_immediate(alias, client, key, write, warned, logged, is_inside):
    with transaction.atomic(alias):
        with client.lock(key) as lock:
            write()
            if is_inside:
                lock.release()
        if not is_inside:
            lock.release()

        assert not client.locked(key)
        with client.lock(key) as later:
            assert later.token > lock.token

    assert len(warned) == 3  # For each block, and for the release.
    assert logged() == []


@only_sqlite
def test_detached_lock_is_not_released(alias, client, key, write):
    with transaction.atomic(alias), client.lock(key) as lock:
        write()
        token = lock.detach()
    assert client.release(key, token)


@pytest.mark.parametrize(
    ("sql", "writes"),
    [
        ("SELECT 'update' FROM account FOR UPDATE", False),
        ("/* insert */ -- delete\n (select 1) UNION (SELECT 2);", False),
        ("WITH rows AS (SELECT updated FROM account FOR UPDATE) SELECT * FROM rows", False),
        ('RELEASE SAVEPOINT "s1"', False),
        ("/* select */ update account SET balance = 1 RETURNING id", True),
        ("WITH gone AS (DELETE FROM ledger RETURNING *) SELECT * FROM gone", True),
        ("SET LOCAL lock_timeout = 1; INSERT INTO ledger VALUES (1)", True),
        ("TRUNCATE ledger", True),
        ("CALL pay()", True),
        (b"SELECT 1", True),
    ],
)
def test_statement_is_classified(sql, writes):
    assert _django_hooks._may_write(sql) == writes


@only_postgresql
@pytest.mark.parametrize("method", ["executemany", "callproc"])
def test_other_cursor_methods_count_as_writes(alias, client, key, method):
    with transaction.atomic(alias):
        with client.lock(key), connections[alias].cursor() as cursor:
            if method == "executemany":
                cursor.executemany("INSERT INTO ledger VALUES (%s)", [[1], [2]])
            else:
                cursor.callproc("now")
        assert client.locked(key)


@only_sqlite
def test_later_scope_takes_the_key_over(alias, client, key, step, logged):
    with transaction.atomic(alias):
        token = step()
        assert step(wait=None, blocking=False) == token
        assert step(shared=True) == token

        # A block that writes nothing does not end the protection of the earlier writes.
        with client.lock(key) as lock:
            assert fairlock.current_lock() is lock
        assert client.inspect(key).token == token

    assert not client.locked(key)
    assert logged() == []


@only_sqlite
def test_commit_does_not_release_under_a_later_block(alias, client, key, step):
    with contextlib.ExitStack() as stack:
        with transaction.atomic(alias):
            step()
            lock = stack.enter_context(client.lock(key))
        assert client.inspect(key).token == lock.token
    assert not client.locked(key)


@only_sqlite
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        {"lease": 60},
        {"keep_alive": False},
        {"min_hold": 0.001},
        {"max_hold": 60},
        {"value": "note"},
        {"on_lost": print},
        {"release_after_disconnect": 10},
    ],
    ids=lambda options: next(iter(options)),
)
def test_options_of_one_grant_prevent_a_takeover(alias, key, step, logged, options, is_first):
    with transaction.atomic(alias):
        first = step(**options) if is_first else step()
        second = step() if is_first else step(**options)
    assert second > first

    [message] = logged()
    assert key in message
    assert "requested its key again" in message


@only_sqlite
@pytest.mark.parametrize("form", ["acquire", "try", "set", "permit", "other client"])
def test_other_request_gives_the_key_up(alias, server, client, key, step, logged, form):
    with fairlock.Client(server) as other, transaction.atomic(alias):
        token = step()
        match form:
            case "acquire":
                scope = client.acquire(key, wait=TIMEOUT)
            case "try":
                scope = client.try_acquire(key)
            case "set":
                scope = client.lock_all([key, f"{key}:other"], blocking=False)
            case "permit":
                scope = client.semaphore(key, 2, blocking=False)
            case "other client":
                scope = other.lock(key, blocking=False)

        with scope as lock:
            assert lock.token > token
    assert len(logged()) == 1


@only_sqlite
def test_same_key_in_another_namespace_is_unrelated(alias, server, client, key, step):
    with fairlock.Client(server, namespace="other:") as other, transaction.atomic(alias):
        token = step()
        other.acquire(key).release()
        assert client.inspect(key).token == token


@only_sqlite
def test_another_thread_neither_takes_over_nor_gives_up(alias, client, key, step, background):
    def enter():
        with client.lock(key, blocking=False):
            pass

    with transaction.atomic(alias):
        token = step()
        # In free-threaded Python, a new thread inherits the context too.
        with pytest.raises(fairlock.WaitTimeout):
            background(contextvars.copy_context().run, enter).result()
        assert client.inspect(key).token == token


@only_sqlite
def test_only_a_wait_for_another_key_gives_up(alias, client, key, step, logged, background):
    busy = client.acquire(f"{key}:busy")

    def release_once_the_key_is_free():
        wait_for(lambda: not client.locked(key))
        busy.release()

    with transaction.atomic(alias):
        token = step()

        # A free key and a failed try cannot deadlock.
        step(f"{key}:free")
        assert client.try_acquire(busy.key) is None
        with pytest.raises(fairlock.WaitTimeout):
            step(busy.key, wait=None, blocking=False)
        assert client.inspect(key).token == token

        # This is like a transaction that uses the two keys in the opposite order.
        background(release_once_the_key_is_free)
        step(busy.key)

    assert len(logged()) == 2
    assert all(f"had to wait for lock {busy.key!r}" in message for message in logged())


@only_sqlite
def test_brief_wait_gives_nothing_up(alias, client, key, step, logged, background, monkeypatch):
    monkeypatch.setattr(_kept_request, "DEADLOCK_TIMEOUT", TIMEOUT)
    busy = client.acquire(f"{key}:busy")

    def release_to_the_waiter():
        wait_for(lambda: client.inspect(busy.key).waiters)
        busy.release()

    with transaction.atomic(alias):
        step()
        background(release_to_the_waiter)
        step(busy.key)
        assert client.locked(key)
    assert logged() == []


@only_sqlite
def test_kept_keys_make_room_on_a_full_server(alias, write, logged):
    # Each grant has 1 KiB of data, so a few dozen fill the server.
    count = 150
    with fairlock.Server(max_memory="64KiB") as server, fairlock.Client(server.address) as client:
        with transaction.atomic(alias):
            for number in range(count):
                with client.lock(f"{number:512}", value="v" * 512):
                    write()
        assert client.locks().locks == []

    assert len(logged()) == _kept.MAX_LOGGED
    assert "no room" in logged()[0]


@only_sqlite
def test_key_is_given_up_at_the_limit(db, alias, client, key, step, logged, set_limit):
    set_limit(SHORT)
    with transaction.atomic(alias):
        step()
        wait_for(lambda: not client.locked(key))
        [message] = wait_for(logged)
        assert "still open" in message
    assert db.totals()["deposits"] == 1


@only_sqlite
def test_takeovers_do_not_extend_the_limit(alias, step, logged, set_limit):
    set_limit(SHORT)
    with transaction.atomic(alias):
        first = step()
        wait_for(lambda: step() > first)
        assert wait_for(logged)


@only_sqlite
def test_limit_waits_for_an_open_block(alias, client, key, step, logged, set_limit):
    set_limit(4 * SHORT)  # Leaves time for the takeover.
    with transaction.atomic(alias):
        token = step()
        step(f"{key}:later")
        with client.lock(key):
            # The other key's deadline comes second.
            wait_for(lambda: not client.locked(f"{key}:later"))
            assert client.inspect(key).token == token
        assert not client.locked(key)
    wait_for(lambda: len(logged()) == 2)


@only_sqlite
def test_loss_of_a_kept_key_is_only_logged(alias, client, key, write, logged):
    reasons = []
    with transaction.atomic(alias):
        with client.lock(key, on_lost=reasons.append) as lock:
            write()
        client.force_release(key)
        assert lock.wait_lost(TIMEOUT) == "taken"

    [message] = logged()
    assert "was lost" in message

    # Callbacks run in order, so this one follows any call for the kept lock.
    has_run = threading.Event()
    with client.lock(key, on_lost=lambda _: has_run.set(), raise_on_lost=False):
        client.force_release(key)
    assert has_run.wait(TIMEOUT)
    assert reasons == []


@only_sqlite
def test_block_that_is_evicted_keeps_its_key(alias, client, key, write):
    """The application commits despite the loss, and its successor must still see that write."""
    has_run = threading.Event()
    with transaction.atomic(alias):
        with pytest.raises(fairlock.LockLost):
            with client.lock(key, on_lost=lambda _: has_run.set()) as lock:
                write()
                client.evict(key)
                lock.wait_lost(TIMEOUT)

        assert has_run.wait(TIMEOUT)
        assert client.locked(key)
    assert not client.locked(key)


@only_sqlite
def test_evicted_key_is_not_taken_over(alias, client, key, write, step):
    with transaction.atomic(alias):
        with client.lock(key) as lock:
            write()
        client.evict(key)
        lock.wait_lost(TIMEOUT)
        assert step() > lock.token


@only_sqlite
def test_async_scope_in_a_blocking_view(alias, server, client, key, write, logged):
    """The scope runs on an event loop, and its queries on the thread that has the transaction."""
    async_client = fairlock.AsyncClient(server)

    @async_to_sync
    async def step():
        async with async_client.lock(key, wait=TIMEOUT) as lock:
            await sync_to_async(write)()
        return lock.token

    @async_to_sync
    async def try_once():
        lock = await async_client.try_acquire(key)
        return await lock.release()

    with transaction.atomic(alias):
        token = step()
        assert step() == token
        assert client.locked(key)
    assert not client.locked(key)
    assert logged() == []

    with transaction.atomic(alias):
        step()
        assert try_once()
    assert len(logged()) == 1
    asyncio.run(async_client.close())


@only_sqlite
def test_connection_keeps_no_lock_alive(alias, client, key, write):
    with transaction.atomic(alias), client.lock(key):
        write()
        lock = weakref.ref(fairlock.current_lock())
    gc.collect()
    assert lock() is None


# Leaves a transaction open, in which a block has written.
KEEPS_A_KEY = """
import os, sys, django, fairlock
from django.conf import settings
from django.db import connection, transaction

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
django.setup()
client, key = fairlock.Client(), sys.argv[1]

def keep():
    transaction.set_autocommit(False)
    with client.lock(key):
        connection.cursor().execute("CREATE TABLE ledger (amount)")
    assert client.locked(key)
"""


def run_program(server, key, body, before=""):
    """Run `body` after `KEEPS_A_KEY` in a new process, and return its log."""
    result = subprocess.run(
        [sys.executable, "-c", before + KEEPS_A_KEY + textwrap.dedent(body), key],
        env=os.environ | {"FAIRLOCK_SERVERS": server},
        capture_output=True,
        text=True,
        timeout=3 * TIMEOUT,
    )
    assert result.returncode == 0, result.stderr
    return result.stderr


IN_CHILD = """
    import multiprocessing
    child = multiprocessing.get_context("fork").Process(target=keep)
    child.start()
    child.join()
    assert child.exitcode == 0
"""


@pytest.mark.parametrize("body", ["keep()", IN_CHILD], ids=["main", "multiprocessing"])
def test_exit_releases(server, client, key, body):
    assert "the process is exiting" in run_program(server, key, body)
    assert not client.locked(key)


def test_forked_child_leaves_the_parents_key(server, key):
    body = """
        keep()
        if os.fork() == 0:
            transaction.rollback()
            sys.exit()
        assert os.wait()[1] == 0

        assert client.locked(key)
        transaction.commit()
        assert not client.locked(key)
    """
    assert "before Django committed" not in run_program(server, key, body)


def test_limit_applies_while_gevent_is_blocked(server, key):
    """A driver that cannot yield blocks the hub while it waits for a row."""
    before = "import gevent.monkey; gevent.monkey.patch_all()"
    body = f"""
        import logging, threading
        has_logged = threading.Event()
        logging.getLogger("fairlock").addFilter(lambda _: has_logged.set())

        fairlock._kept.LIMIT = {4 * SHORT}
        keep()
        [lock] = fairlock._kept.locks
        while lock.held:
            gevent.monkey.get_original("time", "sleep")(0.01)
        assert has_logged.wait({TIMEOUT})
    """
    run_program(server, key, body, before)
