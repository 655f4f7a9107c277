"""TLS options reach the Rust client, whose own tests cover their behaviour in depth."""

import asyncio
import socket
from datetime import datetime
from pathlib import Path

import pytest
import trustme

import fairlock
from fairlock.testing import Cluster
from test_fork import check

# With TLS, the secret that authenticates peers must have at least 16 bytes.
CLUSTER_SECRET = "s" * 16
# An arbitrary number of requests that are in flight on one connection at the same time.
CONCURRENT_REQUESTS = 200


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with `ca.pem`, and with `NAME.pem` and `NAME.key` for each certificate."""
    directory = tmp_path_factory.mktemp("certificates")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(directory / "ca.pem"))

    hosts = "localhost", "127.0.0.1"
    certificates = {
        "server": authority.issue_cert(*hosts),
        "client": authority.issue_cert(*hosts),
        "expired": authority.issue_cert(*hosts, not_after=datetime(2001, 1, 1)),
        "stranger": trustme.CA().issue_cert(*hosts),
    }

    for name, certificate in certificates.items():
        certificate.cert_chain_pems[0].write_to_path(str(directory / f"{name}.pem"))
        certificate.private_key_pem.write_to_path(str(directory / f"{name}.key"))
    return directory


def test_locks_work_over_tls_and_wrong_server_name_is_rejected(files: Path) -> None:
    async def lock_concurrently(address: str) -> None:
        ca_file = str(files / "ca.pem")
        async with fairlock.AsyncClient(
            address, ca_file=ca_file, server_name="localhost"
        ) as client:
            keys = [f"key {n}" for n in range(CONCURRENT_REQUESTS)]
            locks = await asyncio.gather(*(client.acquire(key) for key in keys))
            await asyncio.gather(*(lock.release() for lock in locks))

    with (
        fairlock.Server(tls_cert=files / "server.pem", tls_key=files / "server.key") as server,
        fairlock.Client(server.address, ca_file=files / "ca.pem") as client,
    ):
        with client.lock("order:42", wait=5) as lock:
            assert lock.token > 0
            assert client.try_acquire("order:42") is None

        asyncio.run(lock_concurrently(server.address))

        # The certificate also covers the address, so only a wrong name shows that the option works.
        with (
            fairlock.Client(
                server.address, ca_file=files / "ca.pem", server_name="wrong.test", retry_for=0
            ) as misnamed,
            pytest.raises(fairlock.ConnectionFailed, match=r"wrong\.test"),
        ):
            misnamed.connect()


def test_mutual_tls_requires_client_certificate(files: Path) -> None:
    with fairlock.Server(
        tls_cert=files / "server.pem",
        tls_key=files / "server.key",
        tls_client_ca=files / "ca.pem",
    ) as server:
        with fairlock.Client(
            server.address,
            ca_file=files / "ca.pem",
            cert_file=files / "client.pem",
            key_file=files / "client.key",
        ) as client:
            client.acquire("k").release()

        with (
            fairlock.Client(server.address, ca_file=files / "ca.pem", retry_for=0) as client,
            pytest.raises(fairlock.ConnectionFailed, match="requires a client certificate"),
        ):
            client.connect()


def test_cluster_forms_with_mutual_tls(files: Path) -> None:
    """`Cluster` waits until the standby is in sync, so the nodes must accept each other."""
    cert = files / "server.pem"
    key = files / "server.key"
    ca = files / "ca.pem"
    with Cluster(
        size=2, tls_cert=cert, tls_key=key, tls_client_ca=ca, secret=CLUSTER_SECRET
    ) as cluster:
        assert cluster.active() == cluster.addresses[0]


def test_parent_keeps_its_sessions_after_a_fork(files: Path) -> None:
    """A record from a child, such as its `close_notify`, would break the parent's session."""
    source = f"""
        from pathlib import Path

        def sockets():
            paths = [f"/dev/fd/{{name}}" for name in os.listdir("/dev/fd")]
            return {{os.stat(path).st_ino for path in paths if Path(path).is_socket()}}

        def use_client():
            assert client.try_acquire("held") is None
            client.acquire("free", wait=TIMEOUT).release()

        client = fairlock.Client(ca_file={str(files / "ca.pem")!r})
        held = client.acquire("held")
        until(lambda: client.status().connections == 2)
        before = sockets()

        # The client would recover from a broken session, but on a new socket.
        for work in [use_client, client.close, gc.collect, lambda: os._exit(0)]:
            join(fork(work))
            use_client()
            assert sockets() == before

        assert held.release()
    """
    with fairlock.Server(tls_cert=files / "server.pem", tls_key=files / "server.key") as server:
        check(source, server.address)


def test_untrusted_or_plaintext_server_is_rejected(files: Path) -> None:
    with (
        fairlock.Server(tls_cert=files / "stranger.pem", tls_key=files / "stranger.key") as server,
        fairlock.Client(server.address, ca_file=files / "ca.pem", retry_for=0) as client,
        pytest.raises(fairlock.ConnectionFailed, match="not signed by a trusted CA"),
    ):
        client.connect()

    with (
        fairlock.Server() as plain,
        fairlock.Client(plain.address, ca_file=files / "ca.pem", retry_for=0) as client,
        pytest.raises(fairlock.ConnectionFailed, match="does not use TLS"),
    ):
        client.connect()


def test_plaintext_client_is_refused(files: Path) -> None:
    with (
        fairlock.Server(tls_cert=files / "server.pem", tls_key=files / "server.key") as server,
        fairlock.Client(server.address, tls=False) as client,
        pytest.raises(fairlock.Refused, match="this port requires TLS"),
    ):
        client.connect()


def test_invalid_tls_options_are_rejected(files: Path) -> None:
    with pytest.raises(ValueError, match="no-such.pem"):
        fairlock.Client("localhost", ca_file=files / "no-such.pem")
    with pytest.raises(ValueError, match="key_file"):
        fairlock.Client("localhost", ca_file=files / "ca.pem", cert_file=files / "client.pem")
    with pytest.raises(TypeError):
        fairlock.Client("localhost", tls="yes")  # type: ignore[arg-type]

    # The server checks its certificate when it starts.
    with pytest.raises(fairlock.ServerError, match="invalid certificate: expired"):
        fairlock.Server(tls_cert=files / "expired.pem", tls_key=files / "expired.key")


@pytest.mark.slow
def test_stalled_handshake_times_out(files: Path) -> None:
    """The kernel completes the TCP handshake, but nothing answers the TLS handshake."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = "{}:{}".format(*silent.getsockname())

        # The dial times out just before `connect_timeout`, and names the step that stalled. On a
        # busy machine, the session's own timeout can come first.
        message = r"TLS handshake timed out|connect timed out after 0\.5s"
        with (
            fairlock.Client(address, ca_file=files / "ca.pem", connect_timeout=0.5) as client,
            pytest.raises(fairlock.ConnectionFailed, match=message),
        ):
            client.connect()
