"""The recipe that drops duplicate messages."""

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock
from uuid import uuid4

import pytest

from harness import RECIPE_MODULES, eventually, import_recipe


@pytest.fixture
def handle_once(sandbox, client, monkeypatch):
    duplicates = import_recipe("duplicates", sandbox, monkeypatch)
    with duplicates.client:
        yield duplicates.handle_once


def test_retry_of_failed_message_is_handled_once(handle_once):
    handle = Mock(side_effect=[OSError, None, None])
    with pytest.raises(OSError):
        handle_once("1", handle)

    # The retry is handled, and a duplicate of it is dropped without a third call.
    assert handle_once("1", handle)
    assert not handle_once("1", handle)
    assert handle.call_count == 2

    # Another message is unaffected.
    assert handle_once("2", handle)


def test_handled_message_succeeds_on_a_full_server(sandbox, monkeypatch, caplog):
    sandbox.serve("--listen 127.0.0.1:7420 --max-memory 1MiB")
    duplicates = import_recipe("duplicates", sandbox, monkeypatch)
    handle = Mock()

    # Handle new messages until the first record does not fit.
    with duplicates.client:
        while "may not be recorded" not in caplog.text:
            assert duplicates.handle_once(uuid4(), handle)

    # The guide gives 200 messages a second for each GiB, which is 1,024 times this server's budget.
    # The recipe keeps each record for an hour.
    messages_per_second = handle.call_count * 1024 / 3600
    assert messages_per_second == pytest.approx(200, rel=0.05)


def test_concurrent_duplicates_wait_for_the_outcome(client, handle_once):
    """A duplicate must not be dropped while the first delivery can still fail."""
    count = 3
    handle = Mock()
    with ThreadPoolExecutor(count) as pool:
        duplicates = []

        def fail_once_duplicates_wait():
            duplicates.extend(pool.submit(handle_once, "1", handle) for _ in range(count))
            eventually(lambda: client.inspect("message:1").waiters == count)
            raise OSError

        with pytest.raises(OSError):
            handle_once("1", fail_once_duplicates_wait)

    # One duplicate takes over, and the others are dropped.
    handled = sorted(duplicate.result() for duplicate in duplicates)
    assert handled == [False] * (count - 1) + [True]
    assert handle.call_count == 1


def test_retry_of_message_is_handled_after_a_crash(sandbox, client, handle_once):
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    crash_status = 9  # Python itself exits with 1 after an exception.
    crash = f"lambda: os._exit({crash_status})"
    program = f"import duplicates, os; duplicates.handle_once('1', {crash})"
    process = sandbox.spawn(sys.executable, "-B", "-c", program)
    assert process.wait() == crash_status

    with ThreadPoolExecutor(1) as pool:
        retry = pool.submit(handle_once, "1", Mock())
        # The retry waits for the crashed process's lease, which this cuts short.
        eventually(lambda: retry.done() or client.inspect("message:1").waiters == 1)
        client.force_release("message:1")
        assert retry.result()
