"""The records that a client sends to `logging`."""

import logging
import time
from typing import Any

import pytest

import fairlock
from conftest import SHORT_LEASE, run, until


def test_loss_is_logged(client: fairlock.Client, caplog: pytest.LogCaptureFixture) -> None:
    def logged() -> set[tuple[str, str, str]]:
        return {(r.name, r.levelname, vars(r)["fairlock_key"]) for r in caplog.records}

    # The key must not be taken for a format string.
    client.acquire("expired %s", lease=SHORT_LEASE)
    with client.lock("taken", raise_on_lost=False):
        client.force_release("taken")
    until(lambda: logged() >= {("fairlock", "WARNING", key) for key in ("expired %s", "taken")})


def test_debug_level_enables_lock_records(
    client: fairlock.Client, caplog: pytest.LogCaptureFixture
) -> None:
    def records() -> list[dict[str, Any]]:
        return [vars(r) for r in caplog.records if vars(r).get("fairlock_key") == "timed"]

    scope = client.lock("timed")
    # The level changes after this acquire, so only the second block is logged.
    with scope:
        caplog.set_level(logging.DEBUG, "fairlock")
    with scope as lock:
        time.sleep(0.05)

    until(lambda: len(records()) >= 2)
    events = [(r["fairlock_event"], r["fairlock_outcome"], r["fairlock_token"]) for r in records()]
    assert events == [
        ("acquire", "granted", lock.token),
        ("release", "released", lock.token),
    ]

    # The duration is in seconds. In milliseconds, it would be at least 50.
    assert 0.05 <= records()[1]["fairlock_duration"] < 50


def test_failing_log_filter_drops_only_its_own_record(address: str) -> None:
    script = """
        import fairlock, logging, queue, threading

        seen = queue.Queue()
        finished = threading.Event()

        def fail(record):
            finished.wait()  # The other records form one batch.
            seen.put(record.fairlock_event)
            raise LookupError

        logging.getLogger("fairlock").setLevel(logging.DEBUG)
        logging.getLogger("fairlock").addFilter(fail)
        threading.excepthook = lambda _: None

        client = fairlock.Client()
        for _ in range(5):
            client.acquire("key").release()
        finished.set()
        for _ in range(5):
            while seen.get() != "release":
                pass
    """
    assert run(script, address).returncode == 0
