"""The parts that the blocking and asyncio APIs share."""

import weakref
from collections.abc import Sequence
from typing import Literal

from . import _convert, _native
from ._dispatcher import Dispatcher
from ._types import Key, OnLost, StrPath


class BaseClient:
    __slots__ = ("__weakref__", "_handle")

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        secret: str | bytes | None = None,
        secret_file: StrPath | None = None,
        connect_timeout: float | None = None,
        retry_for: float | None = None,
        follow_redirects: Literal["any", "listed"] | None = None,
        tls: bool | None = None,
        ca_file: StrPath | None = None,
        cert_file: StrPath | None = None,
        key_file: StrPath | None = None,
        server_name: str | None = None,
    ) -> None:
        """Create a client. It connects in the background. See "Clients" in docs/semantics.md.

        Args:
            servers: One or more `host[:port]` addresses in any order. The default port is 7420.
                Default: `FAIRLOCK_SERVERS`, or `127.0.0.1:7420`.
            name: Identifies the client to operators; 1 to 128 bytes. Default: the host name and
                process id.
            secret: Shared secret, or `user:password`. Default: `FAIRLOCK_SECRET`.
            secret_file: File that contains the secret. Default: `FAIRLOCK_SECRET_FILE`.
            connect_timeout: Seconds allowed for a connection attempt, and for a call to wait for
                a connection. A call may exceed this timeout because it tries every server before
                failing; attempts are 3 seconds apart. Default: 3.
            retry_for: Seconds to keep retrying an acquire while no server is reachable.
                Default: 0.
            follow_redirects: Follow redirects to `"any"` address (the default), or only to those
                `"listed"` in `servers`.
            tls: Whether to use TLS. Default: `FAIRLOCK_TLS`, or true if any option below is set.
            ca_file: PEM file of trusted CAs. Default: `FAIRLOCK_CA_FILE`, or the system's CAs.
            cert_file: PEM client certificate for mutual TLS. Default: `FAIRLOCK_CERT_FILE`.
            key_file: PEM private key for `cert_file`. Default: `FAIRLOCK_KEY_FILE`.
            server_name: Name expected in server certificates. Default: `FAIRLOCK_SERVER_NAME`, or
                the host of each address.

        Raises:
            TypeError, ValueError: An option is invalid or a file cannot be loaded.
        """
        self._handle = _native.Client(
            {
                "servers": None if servers is None else _convert.addresses(servers, "servers"),
                "name": _convert.optional_str(name, "name"),
                "secret": None if secret is None else _convert.encode(secret, "secret"),
                "secret_file": _convert.optional_path(secret_file),
                "connect_timeout": _convert.optional_seconds(connect_timeout, "connect_timeout"),
                "retry_for": _convert.optional_seconds(retry_for, "retry_for"),
                "follow_redirects": _convert.optional_str(follow_redirects, "follow_redirects"),
                "tls": None if tls is None else _convert.flag(tls, "tls"),
                "ca_file": _convert.optional_path(ca_file),
                "cert_file": _convert.optional_path(cert_file),
                "key_file": _convert.optional_path(key_file),
                "server_name": _convert.optional_str(server_name, "server_name"),
            }
        )

    def __repr__(self) -> str:
        return f"<fairlock.{type(self).__name__}{repr(self._handle).removeprefix('Client')}>"


class BaseLock:
    def __init__(self, handle: _native.Lock, key: Key, on_lost: OnLost | None) -> None:
        self._handle = handle
        self._key = key
        if on_lost is not None:
            self._listen(on_lost)

    def _get_dispatcher(self) -> Dispatcher:
        raise NotImplementedError

    def _listen(self, on_lost: OnLost) -> None:
        # The callback often refers to the lock. The dispatcher reaches both through a weak
        # reference so that they can be garbage collected.
        self._on_lost = on_lost
        weak_self = weakref.ref(self)

        def handler(reason: str | None) -> None:
            if reason is not None and (lock := weak_self()) is not None:
                lock._on_lost(reason)

        dispatcher = self._get_dispatcher()
        self._handle.notify_lost(dispatcher.queue, dispatcher.register(handler))

    @property
    def key(self) -> Key:
        """The key, as passed to `acquire`."""
        return self._key

    @property
    def token(self) -> int:
        """The fencing token. See `Fence`, and "Fencing tokens" in docs/semantics.md."""
        return self._handle.token

    @property
    def lease(self) -> float:
        """The lease in seconds, from the acquire or from the last `renew` that extended it."""
        return self._handle.lease

    @property
    def remaining(self) -> float:
        """A lower bound on the seconds left of the lease, or 0 once lost or released."""
        return self._handle.remaining

    @property
    def held(self) -> bool:
        """Whether the client believes that it holds the lock. Does not contact the server."""
        return self._handle.held

    @property
    def lost_reason(self) -> str | None:
        """Why the lock was lost, or `None` if it was not. See "Leases" in docs/semantics.md.

        - `"expired"`: an eighth of the lease or less is left.
        - `"taken"`: the server reported that the token no longer holds the key.
        - `"unconfirmed"`: no renewal was confirmed in time.
        - `"closed"`: the client was closed.
        """
        return self._handle.lost_reason

    def __repr__(self) -> str:
        state = "held" if self.held else "not held"
        return f"<fairlock.{type(self).__name__} {self.key!r} token {self.token} {state}>"
