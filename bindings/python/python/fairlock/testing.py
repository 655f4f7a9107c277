"""An embedded cluster for testing how an application handles failover.

Example:
    with Cluster() as cluster, fairlock.Client(cluster.addresses) as client:
        lock = client.acquire("order:42")
        cluster.stop(cluster.active())
        assert lock.release()
"""

import os
import time
from typing import Any, Self

from ._blocking import Client
from ._errors import ConnectionFailed
from ._server import Server

__all__ = ["Cluster"]

_POLL_INTERVAL = 0.005


class Cluster:
    """Starts a cluster on loopback addresses and waits until its standbys are in sync.

    Args:
        size: Number of nodes.
        settings: Settings for every node, as in `Server`. Each gets a subdirectory of `data_dir`.
            To query the nodes, the cluster logs in with their `secret` and `tls_cert`. With only a
            `users_file`, it uses `FAIRLOCK_SECRET` or `FAIRLOCK_SECRET_FILE`.
    """

    def __init__(self, size: int = 3, **settings: Any) -> None:
        self.addresses = [Server.free_address() for _ in range(size)]
        """The addresses of all nodes in priority order, including stopped nodes."""
        self._settings = settings
        self._nodes: dict[str, Server] = {}

        try:
            for address in self.addresses:
                self.start(address)
            self.settle()
        except BaseException:
            self.close()
            raise

    def start(self, address: str) -> None:
        """Start a stopped node. Raise `ValueError` if it runs, or `ServerError` if it fails."""
        if address in self._nodes:
            raise ValueError(f"node {address} is already running")

        settings = dict(self._settings)
        if root := settings.get("data_dir"):
            settings["data_dir"] = os.path.join(root, str(self.addresses.index(address)))
        self._nodes[address] = Server(peers=self.addresses, node=address, **settings)

    def stop(self, address: str) -> None:
        """Shut a node down gracefully. An active node hands off first."""
        self._nodes.pop(address).stop()

    def kill(self, address: str) -> None:
        """Stop a node immediately, to simulate a crash."""
        self._nodes.pop(address).kill()

    def active(self, timeout: float = 20) -> str:
        """Return the active node's address. Raise `TimeoutError` after `timeout` seconds."""
        return self._wait(standbys=0, timeout=timeout)

    def settle(self, timeout: float = 20) -> str:
        """Like `active`, but also wait until all running standbys are in sync."""
        return self._wait(standbys=len(self._nodes) - 1, timeout=timeout)

    def close(self) -> None:
        """Kill all nodes."""
        while self._nodes:
            _address, node = self._nodes.popitem()
            node.kill()

    def _client(self, address: str) -> Client:
        """Return a client that takes only a missing login or CA from `FAIRLOCK_*` variables."""
        setting = self._settings.get
        tls = setting("tls_cert") is not None
        return Client(
            address,
            follow_redirects="listed",
            retry_for=0,
            namespace="",
            secret=self._secret(),
            secret_file=setting("secret_file"),
            tls=tls,
            ca_file=setting("tls_ca") or setting("tls_client_ca"),
            cert_file=setting("tls_cert"),
            key_file=setting("tls_key"),
            server_name=address.rpartition(":")[0] if tls else None,
        )

    def _secret(self) -> Any:
        """Return the `secret` option for a client of this cluster."""
        if self._settings.get("secret_file"):
            return None
        if secret := self._settings.get("secret"):
            return secret
        # `None` selects the login in the environment, which only a `users_file` needs. Otherwise a
        # placeholder keeps the client from reading that login.
        return None if self._settings.get("users_file") else "unused"

    def _wait(self, standbys: int, timeout: float) -> str:
        """Return the address of an active node once it has at least `standbys` standbys."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            for address in self._nodes:
                try:
                    with self._client(address) as client:
                        status = client.status()
                except ConnectionFailed:
                    continue
                if status.role == "active" and len(status.standbys) >= standbys:
                    return address
            time.sleep(_POLL_INTERVAL)

        raise TimeoutError(f"no active node with {standbys} standbys after {timeout}s")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()
