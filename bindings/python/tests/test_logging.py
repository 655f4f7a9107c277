"""The records that a client sends to `logging`."""

import logging
import time
from typing import Any

import pytest

import fairlock
from conftest import SHORT_LEASE, until


def test_loss_is_logged(client: fairlock.Client, caplog: pytest.LogCaptureFixture) -> None:
    def logged() -> set[tuple[str, str, str]]:
        return {(r.name, r.levelname, vars(r)["fairlock_key"]) for r in caplog.records}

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
    assert 0.05 <= records()[1]["fairlock_duration"] < 50
