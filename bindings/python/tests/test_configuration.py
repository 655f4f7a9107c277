"""A client's addresses, secret, namespace and environment variables."""

import pickle

import pytest

import fairlock

CLIENT_TYPES = (fairlock.Client, fairlock.AsyncClient)


def test_namespace_prefixes_keys_but_not_results(address: str, other: fairlock.Client) -> None:
    with fairlock.Client(address, namespace="app:") as client, client.lock("key") as lock:
        assert other.locked("app:key")
        assert not other.locked("key")
        assert [held.key for held in client.locks().locks] == [lock.key] == ["key"]
        assert repr(client) == f"<fairlock.Client {address} namespace 'app:'>"


def test_secret_in_url_is_used_but_not_shown() -> None:
    with (
        fairlock.Server(secret="hunter2") as server,
        fairlock.Client(f"fairlock://hunter2@{server.address}") as client,
        client.lock("key"),
    ):
        assert repr(client) == f"<fairlock.Client {server.address}>"
        assert "hunter2" not in repr(server)


@pytest.mark.parametrize("in_url", [True, False])
def test_secret_is_neither_pickled_nor_shown(address: str, in_url: bool) -> None:
    servers = f"fairlock://user:hunter2@{address}" if in_url else address
    secret = None if in_url else "hunter2"

    for client_type in CLIENT_TYPES:
        client = client_type(servers, secret=secret)
        for value in (client, client.lock("key"), client.election("key")):
            with pytest.raises(TypeError, match="secret_file") as caught:
                pickle.dumps(value)
            assert "hunter2" not in f"{value} {value!r} {caught.value!r}"


def test_servers_from_environment(
    address: str, other: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAIRLOCK_SERVERS", address)
    with fairlock.Client() as client, client.lock("key"):
        assert other.locked("key")


def test_empty_servers_variable_is_rejected_unless_an_option_names_the_servers(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAIRLOCK_SERVERS", "")
    for client_type in CLIENT_TYPES:
        with pytest.raises(ValueError, match="FAIRLOCK_SERVERS is empty"):
            client_type()

    with fairlock.Client(address) as client:
        assert not client.locked("key")


@pytest.mark.parametrize(
    ("variable", "named"),
    [("FAIRLOCK_TLS", "FAIRLOCK_TLS"), ("FAIRLOCK_SERVER", "FAIRLOCK_SERVERS")],
)
def test_invalid_environment_is_rejected(
    variable: str, named: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the variable, or for a misspelled one, its correct spelling."""
    monkeypatch.delenv("FAIRLOCK_SERVERS", raising=False)
    monkeypatch.setenv(variable, "perhaps")
    for client_type in CLIENT_TYPES:
        with pytest.raises(ValueError, match=named):
            client_type()


@pytest.mark.parametrize(
    "url", ["fairlock://user:hunter2@host:port", "user:hunter2@host", "user:hunter2,x@host:7420"]
)
def test_password_in_address_is_redacted(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAIRLOCK_SERVERS", url)
    for client_type in CLIENT_TYPES:
        # `None` selects the environment variable.
        for servers in (url, ["localhost", url], None):
            with pytest.raises(ValueError) as caught:
                client_type(servers)
            assert "hunter2" not in str(caught.value)
