"""An operator's calls: queries, the records that they return, and renewal and release by token."""

import asyncio
import dataclasses
import json
import pickle
import threading
from typing import Any

import pytest

import fairlock
from conftest import DEFAULT_LEASE, until

# The documented default of `limit` in a listing.
DEFAULT_ROWS = 1000


def list_pages(client: fairlock.Client, limit: int) -> list[fairlock.LockPage]:
    pages = [client.locks(limit=limit)]
    while pages[-1].next is not None:
        pages.append(client.locks(after=pages[-1].next, limit=limit))
    return pages


def test_operator_lists_renews_and_releases_locks(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    # Hold three jobs and a binary key, with one waiter for the first job.
    locks = [client.acquire(key) for key in ("job:0", "job:1", "job:2")]
    binary = client.acquire(b"\xff")
    waiting = threading.Thread(target=lambda: other.acquire("job:0").release(), daemon=True)
    waiting.start()
    until(lambda: client.inspect("job:0").waiters == 1)

    waiters = client.waiters("job:0")
    assert waiters.count == 1
    assert [(waiter.position, waiter.name) for waiter in waiters.first] == [(1, "other client")]

    # A prefix selects only the jobs.
    page = client.locks("job:")
    assert sorted((lock.key, lock.token, lock.waiters) for lock in page.locks) == [
        ("job:0", locks[0].token, 1),
        ("job:1", locks[1].token, 0),
        ("job:2", locks[2].token, 0),
    ]
    assert page.next is None

    # Pages of one row list each key once.
    pages = list_pages(client, limit=1)
    assert all(len(page.locks) <= 1 for page in pages)
    keys = [lock.key_bytes for page in pages for lock in page.locks]
    assert sorted(keys) == [b"job:0", b"job:1", b"job:2", b"\xff"]

    status = client.status()
    assert (status.role, status.held, status.waiting) == ("active", len(keys), 1)

    # An operator can renew and release a lock by its token.
    assert client.renew("job:1", locks[1].token, lease=3 * DEFAULT_LEASE) is True
    remaining = client.inspect("job:1").remaining
    assert remaining is not None
    assert remaining > DEFAULT_LEASE

    assert client.release("job:0", locks[0].token) is True
    assert client.release("job:0", locks[0].token) is False
    waiting.join()
    binary.release()


def test_listings_request_the_default_row_limit(fake_server: Any) -> None:
    def list_nothing(fields: list[str]) -> str | None:
        """Reply with no rows to a request for waiters (W) or locks (L)."""
        if fields[0] not in ("W", "L"):
            return None
        command, key, *_, tag = fields
        return f"{command} {key} 0 {tag}"

    server = fake_server(list_nothing)

    async def query() -> None:
        async with fairlock.AsyncClient(server.address) as client:
            await client.waiters("key")
            await client.locks()

    with fairlock.Client(server.address) as client:
        client.waiters("key")
        client.locks()
    asyncio.run(query())

    # Drop each request's tag, which is its last field. Both clients send the same two requests.
    requests = [line.rsplit(" ", 1)[0] for line in server.lines if line.startswith(("W", "L"))]
    assert requests == [f"W key {DEFAULT_ROWS}", f"L - {DEFAULT_ROWS}"] * 2


def test_results_are_frozen(client: fairlock.Client) -> None:
    state: Any = client.inspect("key")
    with pytest.raises(dataclasses.FrozenInstanceError):
        state.held = True

    # Unlike a named tuple, a result cannot be unpacked, so adding a field breaks no caller.
    with pytest.raises(TypeError):
        iter(state)

    assert pickle.loads(pickle.dumps(state)) == state


def test_results_convert_to_json(client: fairlock.Client) -> None:
    def to_json(result: Any) -> Any:
        return json.loads(json.dumps(dataclasses.asdict(result)))

    election = client.election("café")
    with election.campaign("a:80"), client.lock(b"\xfe"), client.lock(b"\xff", value=b"\xfd"):
        assert to_json(election.leader())["value"] == "a:80"
        assert to_json(client.inspect("café"))["value"] == "a:80"
        assert to_json(client.holders("café"))["first"][0]["key"] == "café"
        assert to_json(client.waiters("café"))["count"] == 0
        assert to_json(client.status())["role"] == "active"

        # A cursor survives JSON even for a binary key, because it is ASCII text and not a key.
        pages = [to_json(client.locks(limit=1))]
        while pages[-1]["next"] is not None:
            pages.append(to_json(client.locks(after=pages[-1]["next"], limit=1)))
        assert len(pages) > 1
        assert all(page["next"].isascii() for page in pages[:-1])
        with pytest.raises(ValueError, match="after must be the cursor of a page, got 'café'"):
            client.locks(after="café")

        # As text, each of the two binary keys is the replacement character.
        keys = [lock["key"] for page in pages for lock in page["locks"]]
        assert sorted(keys) == ["café", "\ufffd", "\ufffd"]

        # JSON loses the binary key and value, but pickling keeps them.
        holder = client.holders(b"\xff").first[0]
        binary = pickle.loads(pickle.dumps(holder))
        assert (binary.key_bytes, binary.value_bytes) == (b"\xff", b"\xfd")
