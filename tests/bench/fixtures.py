"""Servers with the settings and the held locks that `features` and `targets` need."""

import socket
import ssl
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import batched
from pathlib import Path
from typing import Self

from builds import Build
from systems import HOST, BenchmarkError, Fairlock, connect, request

# In seconds. It outlasts every section.
LONG_LEASE = 3600
# The replies to this many pipelined requests fit in the socket buffers.
BATCH_REQUESTS = 500
UNPINNED = {"cores": [None]}


def password(user: str) -> str:
    """The server refuses users that share a password."""
    return f"password-of-{user}"


def secret(user: str) -> str:
    return f"{user}:{password(user)}"


def hold(address: str, keys: Iterable[str], options: str = "", user: str | None = None) -> None:
    """Acquires each key, and leaves it held. `options` are fields of the protocol's acquire."""
    with connect(address) as connection, connection.makefile() as replies:
        login = f" auth={secret(user)}" if user else ""
        connection.sendall(f"H 1{login}\n".encode())
        replies.readline()

        for batch in batched(keys, BATCH_REQUESTS, strict=False):
            lines = (f"A {key} {LONG_LEASE} - {options}".rstrip() + "\n" for key in batch)
            connection.sendall("".join(lines).encode())
            for _ in batch:
                reply = replies.readline()
                if not reply.startswith("A "):
                    raise BenchmarkError(f"could not acquire a key: {reply!r}")


def populate(address: str, sizes: Iterable[int], user: str | None = None) -> None:
    """Acquires the keys that the features in interfaces.py expect to be held."""
    hold(address, ["busy"], "campaign=1 value=value", user)
    for size in sizes:
        hold(address, (f"listed:{size}:{number}" for number in range(size)), user=user)
        hold(address, [f"readers:{size}"] * size, "mode=shared", user)


@contextmanager
def waiting(address: str, count: int, user: str) -> Iterator[None]:
    """Queues `count` acquires for the key `busy`."""
    with connect(address) as connection, connection.makefile() as replies:
        acquires = f"A busy {LONG_LEASE} 0\n" * count
        connection.sendall(f"H 1 auth={secret(user)}\n{acquires}P\n".encode())
        replies.readline()
        reply = replies.readline()
        if reply != "P\n":
            raise BenchmarkError(f"could not queue an acquire: {reply!r}")
        yield


class WithUsers(Fairlock):
    """A server with an admin port, and with users that have limits."""

    def __init__(self, build: Build, count: int) -> None:
        # Without `--insecure`, the admin port would need a secret of its own.
        super().__init__(build, "--users-file", "users.toml", "--insecure", **UNPINNED)
        self.users = [f"user{number}" for number in range(count)]

    @property
    def admin_address(self) -> str:
        return self.peer_addresses[0]

    def prepare(self, index: int) -> None:
        entries = (
            f'[[user]]\nname = "{user}"\n'
            f'secret = "{password(user)}"\n'
            'key_prefixes = [""]\n'
            'permissions = ["lock", "inspect"]\n'
            f"max_lease = {LONG_LEASE}\n"
            f"max_hold = {LONG_LEASE}\n"
            for user in self.users
        )
        file = self.directory / "users.toml"
        file.touch(mode=0o600)
        file.write_text("".join(entries))

    def command(self, index: int) -> list[object]:
        return [*super().command(index), "--admin", self.admin_address]

    def is_serving(self, address: str) -> bool:
        return " role=active " in request(address, f"H 1 auth={secret(self.users[0])}")


class WithTls(Fairlock):
    """A server with a self-signed certificate."""

    def __init__(self, build: Build) -> None:
        super().__init__(build, "--tls-cert", "cert.pem", "--tls-key", "key.pem", **UNPINNED)

    @property
    def ca_bundle(self) -> Path:
        """The system's CAs and the server's certificate, for `SSL_CERT_FILE`."""
        return self.directory / "bundle.pem"

    def prepare(self, index: int) -> None:
        command = [
            *("openssl", "req", "-x509", "-nodes", "-subj", "/CN=fairlock"),
            *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-384"),
            *("-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName=IP:{HOST}"),
            *("-keyout", "key.pem", "-out", "cert.pem"),
        ]
        subprocess.run(command, cwd=self.directory, capture_output=True, check=True)

        system_cas = ssl.get_default_verify_paths().cafile
        if system_cas is None:
            raise BenchmarkError("the system has no CA bundle")
        certificate = self.directory / "cert.pem"
        self.ca_bundle.write_bytes(Path(system_cas).read_bytes() + certificate.read_bytes())

    def is_serving(self, address: str) -> bool:
        connect(address).close()
        return True


class Relayed(Fairlock):
    """An active node and a standby. Clients that know only the standby must use a relay."""

    def __init__(self, build: Build) -> None:
        super().__init__(build, size=2, cores=[None] * 2)

    def __enter__(self) -> Self:
        # The active node advertises this socket, which refuses connections.
        self.closed_port = socket.socket()
        self.closed_port.bind((HOST, 0))
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.closed_port.close()

    def command(self, index: int) -> list[object]:
        _, port = self.closed_port.getsockname()
        advertise = ["--advertise", f"{HOST}:{port}"] if index == 0 else []
        return [*super().command(index), *advertise]
