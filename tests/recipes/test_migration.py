"""The recipe for migrating from a Redis lock, which takes both locks for a while."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import pytest
from redis.exceptions import LockError, LockNotOwnedError

import fairlock
from both_locks import both_locks
from harness import eventually


@pytest.fixture
def versions(client, redis):
    """The lock that each version of a migrating application takes."""
    return {
        "old": lambda wait=60: redis.lock("counter", timeout=60, blocking_timeout=wait),
        "both": lambda wait=60: both_locks(client, redis, "counter", timeout=60, wait=wait),
        "new": lambda wait=60: client.lock("counter", wait=wait),
    }


ROUNDS = 10


# The old and the new version do not exclude each other, so they lose one update in each round.
@pytest.mark.parametrize(
    ("pair", "total"),
    [("old both", 2 * ROUNDS), ("both new", 2 * ROUNDS), ("old new", ROUNDS)],
    ids=str,
)
def test_migration_loses_updates_only_if_it_skips_a_step(redis, versions, pair, total):
    def increment(version, both_have_read):
        with versions[version]():
            value = int(redis.get("value") or 0)
            # Two holders meet here, so an overlap always loses an update.
            with suppress(threading.BrokenBarrierError):
                both_have_read.wait()
            redis.set("value", value + 1)

    with ThreadPoolExecutor(2) as pool:
        for _ in range(ROUNDS):
            # Versions that exclude each other never meet, so their barrier must time out.
            barrier = threading.Barrier(2, timeout=60 if pair == "old new" else 0.2)
            list(pool.map(increment, pair.split(), [barrier] * 2))
    assert int(redis.get("value")) == total


@pytest.mark.parametrize(("holder", "error"), [("old", LockError), ("new", fairlock.WaitTimeout)])
@pytest.mark.parametrize("wait", [0, 0.2])
def test_migration_timeout_leaves_no_lock(client, redis, versions, holder, error, wait):
    # A lock's context manager also works as a decorator, here of a function that does nothing.
    with versions[holder](), ThreadPoolExecutor(1) as pool, pytest.raises(error):
        pool.submit(versions["both"](wait)(Mock())).result()

    assert not client.locked("counter")
    assert not redis.exists("counter")


def test_migration_has_one_wait_limit(client, redis, versions, monkeypatch):
    with ThreadPoolExecutor(1) as pool, versions["new"]() as holder:
        monkeypatch.setattr(redis, "lock", Mock(wraps=redis.lock))
        entered = pool.submit(versions["both"](60)(Mock()))
        eventually(lambda: client.inspect("counter").waiters == 1)

        time.sleep(0.5)
        # The old lock's timeout does not run during this wait.
        assert not redis.exists("counter")

        holder.release()
        entered.result()

    # Redis gets only what remains of the 60 s after the sleep.
    assert 0 < redis.lock.call_args.kwargs["blocking_timeout"] < 59.5


def test_migration_notices_a_loss_during_the_second_wait(client, redis, versions, caplog):
    work = Mock()
    with ThreadPoolExecutor(1) as pool:
        with versions["old"]():
            entered = pool.submit(versions["both"]()(work))
            # A second SET shows that the new thread has the first lock, and waits for Redis.
            eventually(lambda: redis.info("commandstats")["cmdstat_set"]["calls"] > 1)

            client.force_release("counter")
            eventually(lambda: "lock lost" in caplog.text)

        # The thread now gets the Redis lock, but must not start its work.
        with pytest.raises(fairlock.LockLost):
            entered.result()

    assert not work.called
    assert not redis.exists("counter")


def test_migration_frees_the_key_of_a_hung_worker(client, redis):
    """`both_locks` must pass `max_hold` on to fairlock, or the lock is renewed forever."""
    options = dict(lease=1, keep_alive=True, max_hold=1, raise_on_lost=False)
    with both_locks(client, redis, "k", timeout=60, wait=5, **options):
        eventually(lambda: not client.locked("k"))


def test_migration_reports_that_the_old_lock_expired(client, redis):
    with pytest.raises(LockNotOwnedError), both_locks(client, redis, "k", timeout=0.1, wait=5):
        eventually(lambda: not redis.exists("k"))
    assert not client.locked("k")
