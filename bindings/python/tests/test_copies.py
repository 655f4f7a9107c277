"""Unpickled copies of a client, which share their connections."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import fairlock
from conftest import DEFAULT_LEASE, TIMEOUT, until

# A client with a single address opens two connections to it.
CONNECTIONS = 2


def copy_of[T](original: T) -> T:
    copy: T = pickle.loads(pickle.dumps(original))
    return copy


def test_clients_and_scopes_can_be_pickled_but_locks_cannot(
    address: str, other: fairlock.Client
) -> None:
    lease = 10 * DEFAULT_LEASE  # Shows that the scope's options are copied.
    client = fairlock.Client(address, namespace="app:", name="original")
    copy = copy_of(client)
    scope = copy_of(client.lock("key", lease=lease))

    with copy, scope as lock:
        assert copy.locked("key")
        assert lock.lease == lease
        assert other.inspect("app:key").name == "original"
        with pytest.raises(TypeError, match="detach"):
            pickle.dumps(lock)

    assert type(copy_of(fairlock.AsyncClient(address))) is fairlock.AsyncClient

    # A decorator's key can be a function, such as `str`.
    assert type(copy_of(client.lock(str))) is fairlock.LockScope


def test_copies_share_connections_until_collected(client: fairlock.Client) -> None:
    until(lambda: client.status().connections == CONNECTIONS)

    # All copies together count as one more client.
    copy_count = 20
    copies = [copy_of(client) for _ in range(copy_count)]
    assert not any(copy.locked("key") for copy in copies)  # Each copy needs a connection.
    assert client.status().connections <= 2 * CONNECTIONS

    del copies
    until(lambda: client.status().connections == CONNECTIONS)


def test_closing_a_copy_does_not_fail_the_others(client: fairlock.Client) -> None:
    closed = copy_of(client)
    waiting = copy_of(client)
    with ThreadPoolExecutor() as pool, client.lock("key") as blocker:
        acquire = pool.submit(waiting.acquire, "key")
        until(lambda: client.inspect("key").waiters == 1)

        # The closed copy rejects new calls, but its lock stays usable.
        with closed.lock("own") as lock:
            closed.close()
            closed.close()  # Must not count as closing the other copy.
            lock.renew()
        with pytest.raises(fairlock.ClientClosed):
            closed.locked("key")

        # The other copy's acquire is still pending.
        blocker.release()
        granted = acquire.result()
        assert granted.release()


def test_closing_the_last_copy_fails_pending_calls(client: fairlock.Client) -> None:
    first = copy_of(client)
    last = copy_of(client)
    with ThreadPoolExecutor() as pool, client.lock("key"):
        # The limit only frees the pool's thread if the test fails.
        acquire = pool.submit(last.acquire, "key", wait=2 * TIMEOUT)
        until(lambda: client.inspect("key").waiters == 1)

        first.close()
        last.close()
        assert isinstance(acquire.exception(), fairlock.ClientClosed)

    # A new copy works, instead of sharing the closed connections.
    assert not copy_of(last).locked("key")


def test_threads_open_and_close_copies(client: fairlock.Client) -> None:
    """A new copy must not get the connections that another thread's last copy is closing."""
    # The race is narrow, so repeat it. Neither number is critical.
    thread_count = 8
    task_count = 200

    def task(number: int) -> None:
        with copy_of(client) as copy, copy.lock(f"key:{number}"):
            pass

    with ThreadPoolExecutor(thread_count) as pool:
        list(pool.map(task, range(task_count)))  # Raises the exception of a failed task.


def test_closing_an_async_copy_does_not_fail_the_others(address: str) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as original, copy_of(original) as kept:
            async with copy_of(original) as closed:
                assert closed._handle is kept._handle
            assert not await kept.locked("key")
            with pytest.raises(fairlock.ClientClosed):
                await closed.locked("key")

    asyncio.run(main())


def test_copy_reads_the_current_environment(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reusing the connections of the earlier copy would hide the invalid variable."""
    with fairlock.Client(address) as original, copy_of(original) as earlier:
        monkeypatch.setenv("FAIRLOCK_TLS", "invalid")
        with pytest.raises(ValueError, match="FAIRLOCK_TLS"):
            copy_of(earlier)


@pytest.mark.parametrize(("sender", "receiver"), [("app:", ""), ("", "app:")])
def test_copy_keeps_the_namespace(
    address: str, sender: str, receiver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAIRLOCK_NAMESPACE", sender)
    with fairlock.Client(address, namespace=None) as original, original.lock("key"):
        monkeypatch.setenv("FAIRLOCK_NAMESPACE", receiver)
        with copy_of(original) as copy:
            assert copy.locked("key")


@pytest.mark.parametrize("secret_file", ["login", None], ids=["argument", "environment"])
def test_copy_reads_files_in_the_current_directory(
    secret_file: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The relative path now names another secret, so the copy must not reuse the earlier login."""
    for secret in "right", "wrong":
        (tmp_path / secret).mkdir()
        (tmp_path / secret / "login").write_text(secret)

    with fairlock.Server(secret="right") as server:
        monkeypatch.chdir(tmp_path / "right")
        if secret_file is None:
            monkeypatch.setenv("FAIRLOCK_SECRET_FILE", "login")
        original = fairlock.Client(server.address, secret_file=secret_file)
        with original, copy_of(original) as earlier:
            assert not earlier.locked("key")

            monkeypatch.chdir(tmp_path / "wrong")
            with copy_of(original) as later, pytest.raises(fairlock.Refused):
                later.locked("key")


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
def test_copies_with_different_trust_stores_share_nothing(
    client: fairlock.Client, variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with copy_of(client) as earlier:
        monkeypatch.setenv(variable, "other")
        with copy_of(client) as later:
            assert later._handle is not earlier._handle


class ServersOnly(fairlock.Client):
    def __init__(self, servers: str) -> None:
        super().__init__(servers)


def test_copy_of_a_subclass_without_a_namespace_option(address: str) -> None:
    """Unpickling must not pass `namespace` needlessly, because the constructor would reject it."""
    with ServersOnly(address) as original, original.lock("key"), copy_of(original) as copy:
        assert copy.locked("key")
