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

# These times, in seconds, are long enough never to run out in a test that passes.
LONG_WAIT = 60
REDIS_TTL = 60

ROUNDS = 10


@pytest.fixture
def versions(client, redis):
    """The lock that each version of a migrating application takes."""

    def old():
        return redis.lock("counter", timeout=REDIS_TTL, blocking_timeout=LONG_WAIT)

    def both(wait=LONG_WAIT):
        return both_locks(client, redis, "counter", timeout=REDIS_TTL, wait=wait)

    def new():
        return client.lock("counter", wait=LONG_WAIT)

    return {"old": old, "both": both, "new": new}


def run_under(lock, work=lambda: None):
    with lock:
        work()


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

    # Versions that exclude each other never meet, so their barrier must time out soon.
    barrier_timeout = LONG_WAIT if pair == "old new" else 0.2
    with ThreadPoolExecutor(2) as pool:
        for _ in range(ROUNDS):
            barrier = threading.Barrier(2, timeout=barrier_timeout)
            increments = [pool.submit(increment, version, barrier) for version in pair.split()]
            for future in increments:
                future.result()

    assert int(redis.get("value")) == total


@pytest.mark.parametrize(("holder", "error"), [("old", LockError), ("new", fairlock.WaitTimeout)])
@pytest.mark.parametrize("wait", [0, 0.2])
def test_migration_timeout_leaves_no_lock(client, redis, versions, holder, error, wait):
    with versions[holder](), ThreadPoolExecutor(1) as pool:
        attempt = pool.submit(run_under, versions["both"](wait))
        with pytest.raises(error):
            attempt.result()

    assert not client.locked("counter")
    assert not redis.exists("counter")


def test_migration_has_one_wait_limit(client, redis, versions, monkeypatch):
    """The time spent waiting for fairlock must count against the wait for Redis."""
    first_wait = 0.5
    with ThreadPoolExecutor(1) as pool, versions["new"]() as holder:
        monkeypatch.setattr(redis, "lock", Mock(wraps=redis.lock))
        entered = pool.submit(run_under, versions["both"](LONG_WAIT))
        eventually(lambda: client.inspect("counter").waiters == 1)

        time.sleep(first_wait)
        # The Redis lock is not taken yet, so its TTL does not run during this wait.
        assert not redis.exists("counter")

        holder.release()
        entered.result()

    assert 0 < redis.lock.call_args.kwargs["blocking_timeout"] < LONG_WAIT - first_wait


def test_migration_notices_a_loss_during_the_second_wait(client, redis, versions, caplog):
    work = Mock()
    with ThreadPoolExecutor(1) as pool:
        with versions["old"]():
            entered = pool.submit(run_under, versions["both"](), work)
            # The first SET took the old lock. A second shows that the thread holds fairlock's lock,
            # and waits for Redis.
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
    with both_locks(client, redis, "k", timeout=REDIS_TTL, wait=5, **options):
        eventually(lambda: not client.locked("k"))


def test_migration_reports_that_the_old_lock_expired(client, redis):
    short_ttl = 0.1  # The Redis lock expires inside the block.
    lock = both_locks(client, redis, "k", timeout=short_ttl, wait=5)
    with pytest.raises(LockNotOwnedError), lock:
        eventually(lambda: not redis.exists("k"))
    assert not client.locked("k")
