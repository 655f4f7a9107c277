"""An evicted lock is lost, but its key stays held until the application's work has ended."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable
from queue import SimpleQueue

import pytest

import fairlock
from conftest import TIMEOUT
from fairlock import Client, Lock, LockLost
from fairlock.dbapi import fenced


def evict(other: Client, lock: Lock) -> None:
    assert other.evict("key")
    assert lock.wait_lost(TIMEOUT) == "taken"


SCOPES: dict[str, Callable[[Client], contextlib.AbstractContextManager[Lock]]] = {
    "lock": lambda client: client.lock("key"),
    "acquire": lambda client: client.acquire("key"),
    "shared": lambda client: client.lock("key", shared=True),
    "permit": lambda client: client.semaphore("key", 2),
    "set": lambda client: client.lock_all(["key", "second"]),
    "campaign": lambda client: client.election("key").campaign("me"),
}


@pytest.mark.parametrize("scope", SCOPES)
def test_key_is_held_until_the_block_ends(client: Client, other: Client, scope: str) -> None:
    with pytest.raises(LockLost, match="evicted"), SCOPES[scope](client) as lock:
        evict(other, lock)

        # No way of noticing the loss releases a key.
        assert not lock.held
        for notice in lock.check, lock.renew:
            with pytest.raises(LockLost):
                notice()
        assert all(client.locked(key) for key in lock.keys)

    assert other.locks().locks == []


def test_on_lost_does_not_release(client: Client, other: Client) -> None:
    reasons: SimpleQueue[str] = SimpleQueue()
    lock = client.acquire("key", on_lost=reasons.put)
    other.evict("key")
    assert reasons.get(timeout=TIMEOUT) == "taken"
    assert client.locked("key")

    assert lock.release() is False
    assert not other.locked("key")


def test_nested_blocks_do_not_release(client: Client, other: Client) -> None:
    with client.lock("key", raise_on_lost=False) as lock:
        with pytest.raises(LockLost), client.lock("key", reentrant=True):
            evict(other, lock)

        # A new block neither runs nor waits for the key that the outer block still holds.
        for scope in client.lock("key", reentrant=True), lock:
            with pytest.raises(LockLost), scope:
                pytest.fail("the body ran")
        with pytest.raises(fairlock.WouldDeadlock), client.lock("key"):
            pytest.fail("the body ran")
        assert client.locked("key")

    assert not other.locked("key")


def test_block_that_cannot_begin_releases(client: Client, other: Client) -> None:
    lock = client.acquire("key")
    evict(other, lock)
    with pytest.raises(LockLost), lock:
        pytest.fail("the body ran")
    other.acquire("key", wait=TIMEOUT).release()


def test_fenced_transaction_can_finish(client: Client, other: Client) -> None:
    """No successor can claim the key yet, so the holder's last writes are valid."""
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        with client.lock("key", raise_on_lost=False) as lock:
            db.execute(lock.fence_sql("sqlite").table)
            evict(other, lock)
            with fenced(db, lock):
                db.execute("CREATE TABLE report (page)")
            assert client.locked("key")

        assert db.execute("SELECT count(*) FROM report").fetchone() == (0,)
    assert not other.locked("key")


def test_async_key_is_held_until_the_block_ends(address: str, other: Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            reasons: asyncio.Queue[str] = asyncio.Queue()
            with pytest.raises(LockLost, match="evicted"):
                async with client.lock("key", on_lost=reasons.put_nowait) as lock:
                    other.evict("key")
                    assert await reasons.get() == "taken"

                    with pytest.raises(LockLost):
                        await lock.renew()
                    with pytest.raises(LockLost):
                        async with client.lock("key", reentrant=True):
                            pytest.fail("the body ran")
                    assert await client.locked("key")

            assert not other.locked("key")

    asyncio.run(main())
