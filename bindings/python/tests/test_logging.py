"""The records that a client sends to `logging`."""

import logging
import time
from typing import Any

import pytest

import fairlock
from conftest import SHORT_LEASE, run, until


def test_loss_is_logged(client: fairlock.Client, caplog: pytest.LogCaptureFixture) -> None:
    def has_warning(key: str) -> bool:
        return any(
            record.name == "fairlock"
            and record.levelno == logging.WARNING
            and vars(record)["fairlock_key"] == key
            and key in record.getMessage()
            for record in caplog.records
        )

    # The key must not be taken for a format string.
    client.acquire("expired %s", lease=SHORT_LEASE)
    until(lambda: has_warning("expired %s"))

    with client.lock("taken", raise_on_lost=False):
        client.force_release("taken")
    until(lambda: has_warning("taken"))


def test_debug_level_enables_lock_records(
    client: fairlock.Client, caplog: pytest.LogCaptureFixture
) -> None:
    def records() -> list[dict[str, Any]]:
        return [vars(r) for r in caplog.records if vars(r).get("fairlock_key") == "timed"]

    hold_seconds = 0.05
    scope = client.lock("timed")

    # The level changes after this acquire, so only the second block is logged.
    with scope:
        caplog.set_level(logging.DEBUG, "fairlock")
    with scope as lock:
        time.sleep(hold_seconds)

    until(lambda: len(records()) >= 2)
    events = [(r["fairlock_event"], r["fairlock_outcome"], r["fairlock_token"]) for r in records()]
    assert events == [
        ("acquire", "granted", lock.token),
        ("release", "released", lock.token),
    ]

    # The duration is in seconds. In milliseconds, it would exceed the upper bound.
    _acquire, release = records()
    assert hold_seconds <= release["fairlock_duration"] < 1000 * hold_seconds


def test_failing_log_filter_drops_only_its_own_record(address: str) -> None:
    script = """
        import fairlock, logging, threading, time

        PAIRS = 5
        seen = []
        finished = threading.Event()

        def fail(record):
            finished.wait()  # Holds up the first record, so that the others form one batch.
            seen.append(record.fairlock_event)
            raise LookupError

        logging.getLogger("fairlock").setLevel(logging.DEBUG)
        logging.getLogger("fairlock").addFilter(fail)
        threading.excepthook = lambda _: None

        client = fairlock.Client()
        for _ in range(PAIRS):
            client.acquire("key").release()
        finished.set()

        # If a failure dropped the rest of its batch, the script would time out here.
        while seen.count("release") < PAIRS:
            time.sleep(0.005)
    """
    assert run(script, address).returncode == 0
