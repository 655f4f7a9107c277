"""Shared locks, semaphores, lock sets and elections."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fairlock
from conftest import TIMEOUT, until

# The library's limits.
MAX_PERMITS = 2**32 - 1
MAX_VALUE_BYTES = 512


def test_readers_share_a_key(client: fairlock.Client, other: fairlock.Client) -> None:
    with client.lock("k", shared=True) as first, other.acquire("k", shared=True) as second:
        assert other.try_acquire("k") is None

        state = client.inspect("k")
        [row] = client.locks().locks
        assert (state.mode, state.limit, state.holders) == ("shared", None, 2)
        assert (row.mode, row.limit, row.holders) == ("shared", None, 2)

        assert [held.token for held in client.holders("k").first] == [first.token, second.token]
        holders = client.holders("k", limit=1)
        assert (holders.count, len(holders.first)) == (2, 1)

    assert (client.inspect("k").mode, client.inspect("k").holders) == (None, 0)


def test_semaphore_admits_weights_up_to_limit(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    with ThreadPoolExecutor() as pool:
        # Each request brings its own limit. The weights of 1 and 3 fill the second one's limit.
        with client.semaphore("k", limit=2), other.semaphore("k", limit=4, weight=3):
            assert other.try_acquire("k", limit=4) is None

            # An exclusive request conflicts with permits.
            with pytest.raises(fairlock.Refused) as refused:
                other.acquire("k")
            assert (refused.value.code, refused.value.key) == ("conflict", "k")

            # A third request has to wait, and the queries show both the holders and the waiter.
            third = pool.submit(other.acquire, "k", limit=4, weight=3)
            until(lambda: client.inspect("k").waiters)
            state = client.inspect("k")
            assert (state.holders, state.held_weight) == (2, 4)
            # The limit and the weight are those of the first holder.
            assert (state.mode, state.limit, state.weight) == ("permit", 2, 1)

            waiter = client.waiters("k").first[0]
            assert (waiter.mode, waiter.limit, waiter.weight) == ("permit", 4, 3)

        # The holders have left, so the waiter is granted.
        permit = third.result()
        assert permit.release()


def test_lock_set_is_acquired_and_lost_as_a_whole(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    # The keys are sorted and deduplicated. The scope is reusable although the iterator is not.
    scope = client.lock_all(iter(["c", "b", "c"]))
    with scope as locks:
        assert (locks.key, locks.keys) == ("b", ("b", "c"))
        assert locks.token_for("c") == locks.token_for(b"c") == other.inspect("c").token
        with pytest.raises(KeyError):
            locks.token_for("a")

        # A failed attempt does not keep "a", which was free.
        assert other.try_acquire_all(["a", "b"]) is None
        until(lambda: not client.locked("a"))

    # Losing any key loses the set.
    with pytest.raises(fairlock.LockLost), scope:
        other.force_release("c")
    assert not other.locks().locks


def test_lock_set_decorator_takes_keys_from_arguments(client: fairlock.Client) -> None:
    @client.lock_all(lambda source, target: [source, target])
    def transfer(source: str, target: str) -> object:
        return fairlock.current_lock().keys

    assert transfer("b", target="a") == ("a", "b")


@pytest.mark.parametrize("is_attached", [False, True])
def test_reentry_needs_compatible_mode(client: fairlock.Client, is_attached: bool) -> None:
    exclusive: dict[str, Any] = {}
    shared = {"shared": True}
    modes: list[dict[str, Any]] = [
        exclusive,
        shared,
        {"limit": 2},
        {"limit": 3},
        {"limit": 3, "weight": 2},
    ]

    for outer in modes:
        lock = client.acquire("k", **outer)
        if is_attached:
            lock = client.attach("k", lock.detach())

        with lock:
            for inner in modes:
                scope = client.lock("k", reentrant=True, **inner)
                # An exclusive lock also covers a shared one.
                if inner == outer or (outer == exclusive and inner == shared):
                    with scope as nested:
                        assert nested is lock
                else:
                    with pytest.raises(fairlock.WouldDeadlock, match="another mode"), scope:
                        pass


def test_attached_reader_is_no_writer_in_asyncio(address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            reader = await client.acquire("k", shared=True)
            async with await client.attach("k", reader.detach()) as lock:
                with pytest.raises(ValueError, match="needs an exclusive lock"):
                    lock.fence_sql("sqlite")
                with pytest.raises(fairlock.WouldDeadlock, match="another mode"):
                    async with client.lock("k", reentrant=True):
                        pass

    asyncio.run(main())


def test_reentry_needs_same_keys(client: fairlock.Client) -> None:
    with client.lock_all(["b", "c"]) as locks:
        # The same set is reentered, and a disjoint set is acquired.
        with client.lock_all(["c", "b"], reentrant=True) as nested, client.lock_all(["a", "d"]):
            assert nested is locks

        # A subset and a partial overlap are both rejected.
        for scope in client.lock("c", reentrant=True), client.lock_all(["a", "c"], reentrant=True):
            with pytest.raises(fairlock.WouldDeadlock, match="overlapping") as error, scope:
                pass
            assert error.value.key == "c"


@pytest.mark.parametrize(
    ("scope", "error", "message"),
    [
        (lambda c: c.semaphore("k", 0), ValueError, "limit"),
        (lambda c: c.semaphore("k", MAX_PERMITS + 1), ValueError, "limit"),
        (lambda c: c.semaphore("k", 2, weight=0), ValueError, "weight"),
        (lambda c: c.semaphore("k", 2, weight=3), ValueError, "weight"),
        (lambda c: c.semaphore("k", None), TypeError, "limit"),
        (lambda c: c.semaphore("k", True), TypeError, "limit"),
        (lambda c: c.lock("k", shared=True, limit=2), ValueError, "limit"),
        (lambda c: c.lock("k", shared="no"), TypeError, "shared"),
        (lambda c: c.lock(("a", "b")), TypeError, "key"),
        (lambda c: c.lock_all([]), ValueError, "key"),
        (lambda c: c.lock_all("ab"), TypeError, "list of keys"),
        (lambda c: c.election("k").campaign("x" * (MAX_VALUE_BYTES + 1)), ValueError, "value"),
    ],
)
def test_invalid_arguments_are_rejected(
    client: fairlock.Client, scope: Any, error: Any, message: str
) -> None:
    with pytest.raises(error, match=message), scope(client):
        pass


def test_observer_sees_each_campaign_and_resignation(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    election = client.election("k")
    leaders = other.election("k").observe()
    assert next(leaders) is None

    # A value that is not UTF-8 is replaced in the text, but keeps its exact bytes.
    for text, exact in ("host:80", b"host:80"), ("\ufffd", b"\xff"):
        with election.campaign(exact) as lock:
            leader = fairlock.Leader(text, lock.token, "test client")
            assert next(leaders) == leader
            assert election.leader() == leader
            state = other.inspect("k")
            assert (state.value, state.value_bytes) == (text, exact)

            assert lock.resign()
            assert lock.wait_lost(timeout=TIMEOUT) == "released"
            assert next(leaders) is None


def test_async_client_supports_every_mode(address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            # A shared lock set.
            async with client.lock_all(["b", "a"], shared=True) as locks:
                assert (await client.holders("b")).first[0].token == locks.token_for("b")

                readers = await client.acquire_all(["a", "b"], shared=True)
                assert await readers.release()
                assert await client.try_acquire_all(["a", "b"]) is None

                # One key of the set cannot be reentered.
                with pytest.raises(fairlock.WouldDeadlock):
                    async with client.lock("b", reentrant=True):
                        pass

            # A semaphore.
            async with client.semaphore("gpu", limit=4):
                assert (await client.inspect("gpu")).limit == 4

            # An election.
            election = client.election("k")
            leaders = election.observe()
            assert await anext(leaders) is None

            change = asyncio.ensure_future(anext(leaders))
            async with election.campaign("me") as lock:
                leader = await change
                assert leader
                assert (leader.value, leader.token) == ("me", lock.token)
                assert await lock.resign()
                assert await election.leader() is None

    asyncio.run(main())


def test_min_hold_outlasts_a_campaign(client: fairlock.Client) -> None:
    with client.election("k").campaign("me", min_hold=60):  # Far longer than the test.
        pass
    assert client.try_acquire("k") is None
