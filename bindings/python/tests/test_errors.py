"""The exceptions raised by both clients."""

import asyncio
import pickle
import socket
import time
from collections.abc import Callable
from typing import Any

import pytest

import fairlock
from conftest import POLL_INTERVAL, SHORT_LEASE, FakeServer, until

Responder = Callable[[list[str]], "str | None"]
MakeServer = Callable[[Responder], FakeServer]
Call = Callable[[Any], Any]

# The seconds for which a call retries by default while it reaches no server.
DEFAULT_RETRY_FOR = 3


def raised_by(call: Call, *servers: str, **options: Any) -> list[BaseException]:
    """Return the exceptions that `call` raises with the blocking and the asyncio client."""
    raised: list[BaseException] = []
    with fairlock.Client(servers, **options) as client:
        with pytest.raises(Exception) as error:
            call(client)
        raised.append(error.value)

    async def main() -> None:
        async with fairlock.AsyncClient(servers, **options) as client:
            with pytest.raises(Exception) as error:
                await call(client)
            raised.append(error.value)

    asyncio.run(main())
    return raised


def refusing(code: str) -> Responder:
    """Return a responder that refuses every acquire (A) with the error `code`."""

    def respond(fields: list[str]) -> str | None:
        if fields[0] != "A":
            return None
        key = fields[1]
        tag = fields[-1]
        return f"E A {key} {code} {tag} because of {code}"

    return respond


def test_elapsed_wait_raises_a_retryable_timeout(client: fairlock.Client, address: str) -> None:
    wait = 0.2
    with client.lock("key"):
        start_time = time.monotonic()
        for error in raised_by(lambda client: client.acquire("key", wait=wait), address):
            assert type(error) is fairlock.WaitTimeout
            assert isinstance(error, TimeoutError)
            assert error.is_retryable

        # Each of the two clients has waited.
        assert time.monotonic() - start_time >= 2 * wait
        assert client.inspect("key").waiters == 0


def test_connection_failed_is_prompt_and_names_the_address() -> None:
    # Find a port on which nothing listens.
    with socket.create_server(("127.0.0.1", 0)) as closed:
        host, port = closed.getsockname()
    address = f"{host}:{port}"

    start_time = time.monotonic()
    acquire_errors = raised_by(lambda client: client.acquire("key"), address, retry_for=0)
    connect_errors = raised_by(lambda client: client.connect(), address, retry_for=0)
    elapsed = time.monotonic() - start_time

    for error in acquire_errors:
        assert type(error) is fairlock.ConnectionFailed
        assert isinstance(error, ConnectionError)
        assert address in str(error)
    for error in connect_errors:
        assert type(error) is fairlock.ConnectionFailed

    # The four calls would take `4 * DEFAULT_RETRY_FOR` if they ignored the option.
    margin = 2
    assert elapsed < 4 * DEFAULT_RETRY_FOR - margin


@pytest.mark.parametrize("code", ["denied", "busy", "internal", "syntax", "toolong", "quota"])
def test_refusal_carries_its_code_and_only_busy_is_retryable(
    fake_server: MakeServer, code: str
) -> None:
    server = fake_server(refusing(code))
    for error in raised_by(lambda client: client.acquire("key"), server.address):
        assert type(error) is fairlock.Refused
        assert error.code == code
        assert f"because of {code}" in str(error)
        assert error.is_retryable == (code == "busy")


def test_wrong_secret_is_refused_without_being_shown() -> None:
    with fairlock.Server(secret="open sesame") as server:
        for error in raised_by(
            lambda client: client.acquire("key"), server.address, secret="guess"
        ):
            assert type(error) is fairlock.Refused
            assert error.code == "auth"
            assert "guess" not in str(error)
            assert "sesame" not in str(error)

        # The right secret is accepted as text and as bytes.
        secrets: list[str | bytes] = ["open sesame", b"open sesame"]
        for secret in secrets:
            with fairlock.Client(server.address, secret=secret) as client, client.lock("key"):
                pass


def test_lease_above_max_lease_raises_value_error() -> None:
    max_lease = 10
    too_long = max_lease + 1
    with fairlock.Server(max_lease=max_lease) as server:
        for error in raised_by(
            lambda client: client.acquire("key", lease=too_long), server.address
        ):
            assert type(error) is ValueError


def test_lock_lost_carries_key_and_reason(
    client: fairlock.Client, other: fairlock.Client, address: str
) -> None:
    lock = client.acquire("key")
    other.release("key", lock.token)
    with pytest.raises(fairlock.LockLost) as error:
        lock.renew()
    assert error.value.reason == "taken"

    # The native module sets the attributes, and they must still survive pickling.
    restored = pickle.loads(pickle.dumps(error.value))
    assert restored.key == "key"
    assert (restored.reason, str(restored)) == ("taken", str(error.value))

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            lock = await client.acquire("key", lease=SHORT_LEASE)
            assert await lock.wait_lost() == "expired"
            with pytest.raises(fairlock.LockLost) as error:
                await lock.renew()
            assert error.value.reason == "expired"

    asyncio.run(main())


@pytest.mark.slow
def test_failed_release_at_scope_exit_is_logged(
    fake_server: MakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    """The release times out, and the exit must not raise `ReleaseUnconfirmed`."""

    token = 77

    def grant_but_never_release(fields: list[str]) -> str | None:
        match fields:
            case ["A", key, *_, tag]:
                return f"A {key} {token} {tag}"
        return None

    server = fake_server(grant_but_never_release)
    with fairlock.Client(server.address).lock("silent"):
        pass
    until(lambda: any("release" in text and "silent" in text for text in caplog.messages))


def test_closed_client_fails_new_and_pending_calls(address: str) -> None:
    client = fairlock.Client(address)
    client.close()

    calls: list[Callable[[], object]] = [
        client.connect,
        client.status,
        lambda: client.acquire("key"),
        lambda: client.try_acquire("key"),
    ]
    for call in calls:
        with pytest.raises(fairlock.ClientClosed):
            call()

    # Closing also fails a pending call, but a held lock can still be released.
    async def main() -> None:
        client = fairlock.AsyncClient(address)
        held = await client.acquire("key")
        waiting = asyncio.create_task(client.acquire("key"))
        async with fairlock.AsyncClient(address) as other:
            while not (await other.inspect("key")).waiters:
                await asyncio.sleep(POLL_INTERVAL)

            await client.close()
            with pytest.raises(fairlock.ClientClosed):
                await waiting

            assert await held.release()
            state = await other.inspect("key")
            assert (state.held, state.waiters) == (False, 0)

    asyncio.run(main())


def test_address_in_use_raises_server_error(fairlock_server: fairlock.Server) -> None:
    with pytest.raises(fairlock.ServerError):
        fairlock.Server(fairlock_server.address)


@pytest.mark.parametrize(
    ("name", "bases"),
    [
        ("WaitTimeout", (TimeoutError,)),
        ("ConnectionFailed", (ConnectionError,)),
        ("WouldDeadlock", (RuntimeError,)),
        ("Refused", ()),
        ("LockLost", ()),
        ("ReleaseUnconfirmed", ()),
        ("StaleToken", ()),
        ("ClientClosed", ()),
        ("ForkedClient", ()),
        ("ServerError", ()),
        ("InternalError", ()),
    ],
)
def test_exceptions_have_their_bases_and_can_be_pickled(name: str, bases: tuple[type, ...]) -> None:
    error = getattr(fairlock, name)
    assert issubclass(error, fairlock.Error)
    assert all(issubclass(error, base) for base in bases)

    original = error("text")
    restored = pickle.loads(pickle.dumps(original))
    assert type(restored) is error
    assert str(restored) == "text"


def test_attributes_survive_pickling() -> None:
    refused = pickle.loads(pickle.dumps(fairlock.Refused("text", "busy")))
    assert refused.code == "busy"

    lost = pickle.loads(pickle.dumps(fairlock.LockLost("text", "expired")))
    assert lost.reason == "expired"


def test_attributes_survive_rays_wrapper(client: fairlock.Client, other: fairlock.Client) -> None:
    with other.lock("key"), pytest.raises(fairlock.WaitTimeout) as cause:
        client.acquire("key", wait=0.01)

    # Ray raises an instance of a subclass, which forwards only the attributes that it lacks.
    class TaskError(fairlock.WaitTimeout):
        def __getattr__(self, name: str) -> object:
            return getattr(cause.value, name)

    error = TaskError()
    assert (error.key, error.key_bytes) == ("key", b"key")
    assert error.position == 1  # The request was the only waiter, and positions start at 1.
    assert error.is_retryable
    assert error.holder is not None


def test_constructed_error_has_default_attributes() -> None:
    error = fairlock.WaitTimeout("text")
    assert error.is_retryable is False
    assert (error.key, error.holder, error.position) == (None, None, None)
    assert not hasattr(fairlock.LockLost(), "position")
