"""Validation of arguments, and hints for names that do not exist.

An invalid call must fail before a request is sent, with a helpful message.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest

import fairlock
from conftest import DEFAULT_LEASE, MAX_KEY_BYTES, FakeServer

# The library's limits.
MAX_NAME_BYTES = 128
MAX_ROWS = 100_000
MAX_TOKEN = 2**63 - 1

VALID_TOKEN = 1


@pytest.fixture
def idle_server(fake_server: Any) -> Iterator[FakeServer]:
    """A server that fails the test if it receives anything but handshakes (H) and pings (P)."""
    server = fake_server(lambda fields: None)
    yield server
    assert [line for line in server.lines if line[0] not in "HP"] == []


async def _async_callback(reason: str) -> None:
    raise AssertionError(reason)


INVALID_KEYS = [
    ("", ValueError),
    (b"", ValueError),
    ("k" * (MAX_KEY_BYTES + 1), ValueError),
    ("\u00e9" * (MAX_KEY_BYTES // 2 + 1), ValueError),  # Two bytes each.
    ("\ud800", ValueError),  # A lone surrogate.
    (None, TypeError),
    (42, TypeError),
    (["key"], TypeError),
    (bytearray(b"key"), TypeError),
]
INVALID_OPTIONS: list[tuple[dict[str, Any], type[Exception]]] = [
    # The lease.
    ({"lease": 0}, ValueError),
    ({"lease": 0.0}, ValueError),
    ({"lease": -1}, ValueError),
    ({"lease": timedelta(seconds=-1)}, ValueError),
    ({"lease": math.nan}, ValueError),
    ({"lease": math.inf}, ValueError),
    ({"lease": 1e12}, ValueError),  # The limit is 1 year.
    ({"lease": 1e300}, ValueError),  # Too large for a Rust `Duration`.
    ({"lease": 10**400}, ValueError),  # Too large for a float.
    ({"lease": "30"}, TypeError),
    ({"lease": True}, TypeError),
    # The limits of a wait.
    ({"wait": -0.001}, ValueError),
    ({"wait": -math.inf}, ValueError),
    ({"wait": math.nan}, ValueError),
    ({"wait": 1e300}, ValueError),
    ({"wait": "5"}, TypeError),
    ({"wait": True}, TypeError),
    ({"wait": False}, TypeError),
    ({"deadline": math.nan}, ValueError),
    ({"deadline": 1.8e9}, ValueError),  # A time.time() value.
    ({"deadline": 9e18}, ValueError),
    ({"deadline": timedelta(seconds=5)}, TypeError),
    ({"blocking": 0}, TypeError),
    # Those limits exclude each other.
    ({"wait": 5, "blocking": False}, ValueError),
    ({"deadline": 1, "wait": 0}, ValueError),
    ({"deadline": 1, "blocking": False}, ValueError),
    # Renewal, and the end of the hold.
    ({"keep_alive": True, "lease": 0.5}, ValueError),  # Keep-alive requires 1 s.
    ({"keep_alive": "yes"}, TypeError),
    ({"max_hold": math.nan}, ValueError),
    ({"max_hold": -1}, ValueError),
    ({"max_hold": 0, "keep_alive": True}, ValueError),
    ({"max_hold": 10, "lease": 5}, ValueError),  # `lease` turns keep-alive off.
    ({"min_hold": -1}, ValueError),
    ({"release_after_disconnect": 0}, ValueError),
    # Flags and callbacks.
    ({"reentrant": 1}, TypeError),
    ({"raise_on_lost": 0}, TypeError),
    ({"on_lost": 1}, TypeError),
    ({"on_lost": _async_callback}, TypeError),  # Nothing would await it.
    # Unknown names.
    ({"lesae": 30}, TypeError),
    ({"timeout": 30}, TypeError),
]
INVALID_CLIENTS: list[tuple[dict[str, Any], type[Exception]]] = [
    ({"servers": ""}, ValueError),
    ({"servers": []}, ValueError),
    ({"servers": "host:notaport"}, ValueError),
    ({"servers": "host:99999"}, ValueError),
    ({"servers": 7420}, TypeError),
    ({"servers": [7420]}, TypeError),
    ({"name": ""}, ValueError),
    ({"name": "x" * (MAX_NAME_BYTES + 1)}, ValueError),
    ({"name": 1}, TypeError),
    ({"secret": ""}, ValueError),
    ({"secret": 1}, TypeError),
    ({"secret": "x", "secret_file": __file__}, ValueError),  # Mutually exclusive.
    ({"secret_file": "/no/such/file"}, ValueError),
    ({"connect_timeout": 0}, ValueError),
    ({"connect_timeout": math.nan}, ValueError),
    ({"connect_timeout": math.inf}, ValueError),
    ({"retry_for": -1}, ValueError),
    ({"follow_redirects": "none"}, ValueError),
    ({"follow_redirects": 1}, TypeError),
    ({"server": "a:1"}, TypeError),
]


@pytest.mark.parametrize(("key", "error"), INVALID_KEYS)
def test_invalid_key_is_rejected(idle_server: FakeServer, key: Any, error: type[Exception]) -> None:
    client = fairlock.Client(idle_server.address)
    calls: list[Callable[[Any], object]] = [
        client.acquire,
        client.try_acquire,
        client.inspect,
        client.waiters,
    ]
    for call in calls:
        with pytest.raises(error):
            call(key)

    with pytest.raises(error), client.lock(key):
        pass
    with pytest.raises(error):
        client.release(key, VALID_TOKEN)
    with pytest.raises(error):
        client.renew(key, VALID_TOKEN, DEFAULT_LEASE)

    # A decorator computes its key at each call.
    @client.lock(lambda: key)
    def decorated() -> None:
        pass

    with pytest.raises(error):
        decorated()

    async def main() -> None:
        async with fairlock.AsyncClient(idle_server.address) as client:
            calls: list[Callable[[Any], Awaitable[object]]] = [
                client.acquire,
                client.try_acquire,
                client.inspect,
                client.waiters,
            ]
            for call in calls:
                with pytest.raises(error):
                    await call(key)
            with pytest.raises(error):
                async with client.lock(key):
                    pass

    asyncio.run(main())


@pytest.mark.parametrize(("options", "error"), INVALID_OPTIONS)
def test_invalid_acquire_option_is_rejected(
    idle_server: FakeServer, options: dict[str, Any], error: type[Exception]
) -> None:
    client = fairlock.Client(idle_server.address)
    with pytest.raises(error):
        client.acquire("key", **options)
    with pytest.raises(error), client.lock("key", **options):
        pass

    # try_acquire() does not have these two options.
    is_unknown = "wait" in options or "deadline" in options
    with pytest.raises(TypeError if is_unknown else error):
        client.try_acquire("key", **options)

    async def main() -> None:
        async with fairlock.AsyncClient(idle_server.address) as client:
            with pytest.raises(error):
                await client.acquire("key", **options)
            with pytest.raises(error):
                async with client.lock("key", **options):
                    pass

    asyncio.run(main())


@pytest.mark.parametrize(("options", "error"), INVALID_CLIENTS)
def test_invalid_client_option_is_rejected(options: dict[str, Any], error: type[Exception]) -> None:
    for client in [fairlock.Client, fairlock.AsyncClient]:
        with pytest.raises(error):
            client(**options)


@pytest.mark.parametrize("token", [0, MAX_TOKEN + 1, -1, 2**64])
def test_invalid_token_is_rejected(idle_server: FakeServer, token: int) -> None:
    client = fairlock.Client(idle_server.address)
    with pytest.raises(ValueError):
        client.release("key", token)
    with pytest.raises(ValueError):
        client.renew("key", token, DEFAULT_LEASE)


def test_token_must_be_an_int(idle_server: FakeServer) -> None:
    client = fairlock.Client(idle_server.address)
    with pytest.raises(TypeError):
        client.release("key", "1")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"token must be int, not bool \(True\)"):
        client.release("key", True)


@pytest.mark.parametrize("limit", [0, MAX_ROWS + 1, -1])
def test_invalid_limit_is_rejected(idle_server: FakeServer, limit: int) -> None:
    client = fairlock.Client(idle_server.address)
    with pytest.raises(ValueError):
        client.waiters("key", limit=limit)
    with pytest.raises(ValueError):
        client.locks(limit=limit)


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"listen": "nonsense"}, ValueError),
        ({"max_lease": "long"}, ValueError),
        ({"max_connections": -1}, ValueError),
        ({"no_such_setting": 1}, TypeError),
    ],
)
def test_invalid_server_setting_is_rejected(
    settings: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        fairlock.Server(**settings)


def test_valid_durations_are_accepted(client: fairlock.Client) -> None:
    for wait in (None, math.inf, timedelta(seconds=5)):
        with client.lock("key", wait=wait, lease=timedelta(minutes=5)) as lock:
            assert lock.lease == 5 * 60

    # A wait may be zero, and `max_hold` may be shorter than the lease.
    with client.lock("key", wait=0, lease=DEFAULT_LEASE):
        pass
    with client.lock("key", wait=5, lease=24 * 60 * 60, keep_alive=True, max_hold=3):
        pass


INVALID_ARGUMENTS: list[tuple[Callable[[fairlock.Client], object], type[Exception], str]] = [
    (
        lambda client: fairlock.Client(7420),  # type: ignore[arg-type]
        TypeError,
        "servers must be a 'host:port' string or a list of them, not int",
    ),
    (
        lambda client: fairlock.Client(("127.0.0.1", 7420)),  # type: ignore[arg-type]
        TypeError,
        "each item of servers must be a 'host:port' string, not int",
    ),
    (
        lambda client: fairlock.AsyncClient(("127.0.0.1", 7420)),  # type: ignore[arg-type]
        TypeError,
        "each item of servers must be a 'host:port' string, not int",
    ),
    (
        lambda client: fairlock.Client(secret=5),  # type: ignore[arg-type]
        TypeError,
        "secret must be str or bytes, not int",
    ),
    (
        lambda client: fairlock.Client(name=5),  # type: ignore[arg-type]
        TypeError,
        "name must be str, not int (5)",
    ),
    (
        lambda client: fairlock.Client(tls=1),  # type: ignore[arg-type]
        TypeError,
        "tls must be bool, not int (1)",
    ),
    (
        lambda client: fairlock.Client(connect_timeout=0),
        ValueError,
        "connect_timeout must be between 1 ms and 1 year, got 0",
    ),
    (
        lambda client: client.acquire("key", lease="30"),  # type: ignore[arg-type]
        TypeError,
        "lease must be a number of seconds or a timedelta, not str ('30')",
    ),
    (
        lambda client: client.acquire("key", keep_alive=1),  # type: ignore[arg-type]
        TypeError,
        "keep_alive must be bool, not int (1)",
    ),
    (
        lambda client: client.acquire("key", lease=-1),
        ValueError,
        "lease must not be negative, got -1",
    ),
    (
        lambda client: client.acquire("key", lease=0),
        ValueError,
        "lease must be between 1 ms and 1 year, got 0",
    ),
    (
        lambda client: client.acquire("key", lease=0.5, keep_alive=True),
        ValueError,
        "lease must be at least 1 s with keep_alive, got 0.5",
    ),
    (
        lambda client: client.acquire("key", wait=-1),
        ValueError,
        "wait must not be negative, got -1; use deadline= for a computed wait",
    ),
    (
        lambda client: client.acquire("key", max_hold=10**400),
        ValueError,
        "max_hold is out of range",
    ),
    (
        lambda client: client.release("key", "5"),  # type: ignore[arg-type]
        TypeError,
        "token must be int, not str ('5')",
    ),
    (
        lambda client: client.release("key", -1),
        ValueError,
        "token must be between 1 and 9223372036854775807, got -1",
    ),
    (
        lambda client: fairlock.Server(max_laese=60),
        TypeError,
        "unknown server setting 'max_laese'; did you mean 'max_lease'?",
    ),
]


@pytest.mark.parametrize(("call", "error", "text"), INVALID_ARGUMENTS)
def test_error_message_names_the_argument_and_the_problem(
    idle_server: FakeServer,
    call: Callable[[fairlock.Client], object],
    error: type[Exception],
    text: str,
) -> None:
    with pytest.raises(error) as caught:
        call(fairlock.Client(idle_server.address))
    assert str(caught.value) == text


def test_names_from_redis_py_have_hints(client: Any) -> None:
    # The first argument is a key, or for `Client` a host name.
    cases: list[tuple[Any, dict[str, Any], str]] = [
        (fairlock.Client, {"host": "localhost"}, "servers="),
        (client.lock, {"timeout": 5}, "lease="),
        (client.acquire, {"blocking_timeout": 5}, "wait="),
    ]
    for call, options, replacement in cases:
        with pytest.raises(TypeError, match=f"use {replacement}"):
            call("key", **options)

    scope = client.lock("key")
    with scope as lock:
        for target in scope, lock:
            with pytest.raises(AttributeError, match=r"use lock\.renew"):
                target.extend(5)


def test_scope_attribute_error_has_hint(idle_server: FakeServer) -> None:
    """`client.lock()` returns a scope, which is easily mistaken for a lock."""
    scope = fairlock.Client(idle_server.address).lock("key")
    async_scope = fairlock.AsyncClient(idle_server.address).lock("key")

    for name in ["acquire", "release", "token"]:
        with pytest.raises(
            AttributeError, match=r"'LockScope' .* use `with client\.lock.*client\.acquire"
        ):
            getattr(scope, name)

        with pytest.raises(
            AttributeError,
            match=r"'AsyncLockScope' .* use `async with client\.lock.*await client\.acquire",
        ):
            getattr(async_scope, name)


def test_campaign_attribute_error_has_hint(idle_server: FakeServer) -> None:
    """`campaign()` returns a scope, which is easily mistaken for the leadership."""
    for client_type, prefix in [(fairlock.Client, ""), (fairlock.AsyncClient, "async ")]:
        client: Any = client_type(idle_server.address)
        scope = client.election("key").campaign("")
        with pytest.raises(AttributeError, match=rf"`{prefix}with election\.campaign.* as lead"):
            scope.resign()
