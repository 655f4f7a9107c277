"""`fairlock.django`, the fence table's model, and the warning about a release inside `atomic()`."""

import asyncio
import contextlib
import subprocess
import sys
import textwrap
import threading

import django
import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import Client, TestCase, override_settings
from django.urls import path

import fairlock
import fairlock.django
from holders import NAMESPACE
from polling import wait_for
from python_support import (
    DUPLICATE,
    ENTRY,
    READ,
    deposit,
    only_postgresql,
    query,
    refused,
    with_control,
)

# Only ends a wait that would otherwise hang, in seconds.
TIMEOUT = 60


def post(view):
    """Send a request to a view through Django's handler, which applies ATOMIC_REQUESTS."""
    with override_settings(ROOT_URLCONF=(path("", view),)):
        return Client().post("/")


@only_postgresql
@with_control
def test_atomic_requests_loses_no_update(
    db, alias, client, reference, key, warned, background, fenced
):
    """The request's transaction commits after the block, and the successor must wait for that."""
    successor = reference()
    deposits = []

    def view(request):
        with client.lock(NAMESPACE + key) as lock:
            with fairlock.django.fenced(alias, lock) if fenced else transaction.atomic(alias):
                deposit(connections[alias])

        # With ATOMIC_REQUESTS, the deposit is still uncommitted here. Let the successor get as far
        # as it can.
        later = background(successor.deposit, key)
        deposits.append(later)
        wait_for(
            lambda: later.done() or db.has_waiters() or client.inspect(NAMESPACE + key).waiters
        )
        return HttpResponse()

    # The helper refuses the request's transaction, and its message names the remedy.
    if fenced:
        with pytest.raises(ValueError, match="non_atomic_requests"):
            post(view)
        view = transaction.non_atomic_requests(alias)(view)

    post(view)
    [later] = deposits
    later.result()
    assert db.totals() == {"deposits": 2, "lost": 0}

    # In both cases, exactly one request used the lock inside its transaction.
    [warning] = warned
    assert key in str(warning.message)
    assert "non_atomic_requests" in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.dialects("sqlite")
@pytest.mark.parametrize("form", ["scope", "decorator", "with", "release"])
def test_release_inside_atomic_warns_once(alias, client, key, warned, form):
    # The second round uses the lock at the same place, and must not warn again.
    for _ in range(2):
        with transaction.atomic(alias):
            if form == "decorator":
                decorated = client.lock(key)(lambda: None)
                decorated()
            elif form == "release":
                client.acquire(key).release()
            elif form == "scope":
                with client.lock(key):
                    pass
            else:
                with client.acquire(key):
                    pass
    assert len(warned) == 1


@pytest.mark.dialects("sqlite")
def test_each_place_inside_atomic_warns(alias, client, key, warned):
    """A place is a line of the application, even if `contextlib` or a decorator enters the lock."""

    @client.lock(key)
    @transaction.atomic(alias)
    def refresh():
        pass

    @client.lock(key)
    @transaction.atomic(alias)
    def withdraw():
        pass

    # Like Django, call all views from one line. Calling each twice must add no warning.
    for view in [refresh, withdraw] * 2:
        with transaction.atomic(alias), contextlib.ExitStack() as stack:
            view()
            stack.enter_context(client.lock(f"{key}:cache"))
            stack.enter_context(client.lock(f"{key}:account"))

    # One warning for each of the two views, and for each of the two locks in the stack.
    assert [warning.filename for warning in warned] == [__file__] * 4
    assert len({warning.lineno for warning in warned}) == 4


@pytest.mark.dialects("sqlite")
def test_warnings_of_generated_code_are_limited(alias, client, key, warned):
    """Each template is a new place, so without a limit the warnings would never stop."""
    max_places = 100  # MAX_PLACES in fairlock/_atomic.py.
    with transaction.atomic(alias):
        for number in range(max_places + 10):
            exec(compile("client.acquire(key).release()", f"<template {number}>", "exec"))
    assert len(warned) == max_places


@pytest.mark.dialects("sqlite")
def test_correct_use_of_atomic_does_not_warn(alias, client, key, warned):
    with client.lock(key):
        # Looking for an open transaction has not created a connection.
        assert not connections.all(initialized_only=True)

        # A reentrant lock ends with its outermost block, which is after the commit.
        with transaction.atomic(alias), client.lock(key, reentrant=True):
            pass

    # A permit protects no data, and an `on_commit` callback releases after the commit.
    with transaction.atomic(alias), client.semaphore(f"{key}:permits", 2):
        lock = client.acquire(key)
        transaction.on_commit(lock.release, alias)
    assert not warned


def test_lock_neither_imports_nor_configures_django(server):
    program = f"""
        import sys, fairlock
        client = fairlock.Client({server!r})
        client.acquire("unconfigured").release()
        assert "django" not in sys.modules

        # Import Django, but leave it without settings.
        import django.db.backends.sqlite3.base
        client.acquire("unconfigured").release()

        from django.conf import settings
        assert not settings.configured
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True)


@only_postgresql
@with_control
def test_thread_outlives_a_cancelled_async_view(
    db, alias, server, reference, key, background, fenced
):
    """Cancelling a view does not stop its thread, which then writes without the lock."""
    has_read = threading.Event()
    resume = threading.Event()

    def work(lock):
        with contextlib.closing(connections[alias]) as connection:
            with fairlock.django.fenced(alias, lock) if fenced else transaction.atomic(alias):
                balance = query(connection, READ)
                has_read.set()
                resume.wait(TIMEOUT)
                query(connection, f"UPDATE account SET balance = {balance + 1}")
                query(connection, ENTRY)

    async def view():
        async with fairlock.AsyncClient(server) as client, client.lock(NAMESPACE + key) as lock:
            await sync_to_async(work)(lock)

    async def main():
        task = asyncio.create_task(view())
        assert await asyncio.to_thread(has_read.wait, TIMEOUT)

        # The cancellation releases the lock while the thread is still in its transaction.
        successor = background(reference().deposit, key)
        task.cancel()
        await asyncio.wait([task])
        wait_for(lambda: successor.done() or db.has_waiters())

        resume.set()
        successor.result()
        await sync_to_async(lambda: None)()  # Runs after `work`, in the same thread.

    asyncio.run(main())
    assert db.totals() == {"deposits": 2, "lost": 0 if fenced else 1}


def test_django_model_declares_the_table(db, alias, lock, without_table):
    with override_settings(INSTALLED_APPS=["examples.fencing"]):
        from examples.fencing.django_table import FairlockFence

    assert FairlockFence.check(databases=[alias]) == []

    with connections[alias].schema_editor() as editor:
        editor.create_model(FairlockFence)

    # The claim must update this row, which works only if the name is the primary key.
    db.sql("INSERT INTO fairlock_fence VALUES (?, 1)", lock.key_bytes)
    with fairlock.django.fenced(alias, lock):
        assert FairlockFence.objects.using(alias).get().token == lock.token


def test_django_refuses_manual_transactions(alias, lock):
    transaction.set_autocommit(False, alias)
    with refused(), fairlock.django.fenced(alias, lock):
        pass


@only_postgresql
def test_django_reports_a_transaction_that_cannot_commit(db, alias, lock):
    # Django has marked the transaction for rollback.
    with pytest.raises(transaction.TransactionManagementError), fairlock.django.fenced(alias, lock):
        transaction.set_rollback(True, alias)

    # PostgreSQL has aborted the transaction, and the block has swallowed the error.
    with pytest.raises(django.db.Error, match="aborted"), fairlock.django.fenced(alias, lock):
        with pytest.raises(django.db.IntegrityError):
            query(connections[alias], DUPLICATE)


@pytest.mark.dialects("mysql")
def test_django_on_commit_callback_leaks_no_limit(db, alias, lock):
    """The callback's fenced block runs before the first one has returned."""

    def callback():
        with fairlock.django.fenced(alias, lock):
            deposit(connections[alias])

    with fairlock.django.fenced(alias, lock):
        transaction.on_commit(callback, alias)

    assert db.totals()["deposits"] == 1

    # The connection has the default idle limit, like one that has never been fenced.
    assert query(connections[alias], db.show_limit) == db.sql(db.show_limit)


def test_django_raises_the_error_of_an_on_commit_callback(db, alias, lock):
    with pytest.raises(django.db.IntegrityError), fairlock.django.fenced(alias, lock):
        deposit(connections[alias])
        transaction.on_commit(lambda: query(connections[alias], DUPLICATE), alias)
    assert db.totals()["deposits"] == 1


def test_django_allows_the_transaction_of_a_test_case(db, alias, client, key, warned):
    """`TestCase` wraps each test in a transaction, which must not count as the caller's own."""

    class Case(TestCase):
        databases = {alias}

        def runTest(self):
            with client.lock(key) as lock, fairlock.django.fenced(alias, lock):
                deposit(connections[alias])
            assert query(connections[alias], READ) == 1
            assert not warned

            # The test's own `atomic()` still counts.
            with transaction.atomic(alias), client.lock(key):
                assert warned

    Case.setUpClass()
    try:
        Case().debug()
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()

    # `TestCase` has rolled the deposit back.
    assert db.totals()["deposits"] == 0
