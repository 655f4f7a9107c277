"""The parts that the blocking and asyncio APIs share."""

import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, TypeVar

from . import _callbacks, _convert, _native, _owner
from ._dispatcher import Dispatcher
from ._scope import Scope
from ._types import Duration, Grant, Key, KeySet, OnLost, StrPath

L = TypeVar("L", bound="BaseLock")


class BaseClient:
    __slots__ = ("__weakref__", "_handle")

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        namespace: Key | None = None,
        name: str | None = None,
        secret: str | bytes | None = None,
        secret_file: StrPath | None = None,
        connect_timeout: Duration | None = None,
        retry_for: Duration | None = None,
        follow_redirects: Literal["any", "listed"] | None = None,
        tls: bool | None = None,
        ca_file: StrPath | None = None,
        cert_file: StrPath | None = None,
        key_file: StrPath | None = None,
        server_name: str | None = None,
    ) -> None:
        """Create a client. It connects in the background. See "Clients" in docs/semantics.md.

        Args:
            servers: One or more `host[:port]` addresses in any order, or a URL such as
                `fairlock://user:password@a:7420,b:7420` (`fairlocks://` for TLS). The default port
                is 7420. Default: `FAIRLOCK_SERVERS`, or `127.0.0.1:7420`.
            namespace: A literal prefix for every key, such as `"billing:"`. Keys in results and
                `Error.key` omit it, but error messages include it. Default: `FAIRLOCK_NAMESPACE`.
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
                "namespace": None if namespace is None else _convert.encode(namespace, "namespace"),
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
        _callbacks.start_logging()

    def __repr__(self) -> str:
        namespace = _convert.decode_key(self._handle.namespace)
        suffix = f" namespace {namespace!r}" if namespace else ""
        return f"<fairlock.{type(self).__name__} {','.join(self._handle.servers)}{suffix}>"


class BaseElection:
    __slots__ = ("_client", "_encoded", "_key")

    def __init__(self, client: _native.Client, key: Key) -> None:
        self._client = client
        self._key = key
        self._encoded = _convert.encode(key)

    def __repr__(self) -> str:
        return f"<fairlock.{type(self).__name__} {self._key!r}>"


class _DiscardWarning:
    """Warns if its lock is garbage collected while held.

    This is not `BaseLock.__del__` because native code drops the locks of scopes, and must not run
    Python code.
    """

    def __init__(self, handle: _native.Lock, key: Key | KeySet) -> None:
        self._handle = handle
        self._key = key

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing() and self._handle.held:
            # ResourceWarning is hidden by default.
            warnings.warn(
                f"lock {self._key!r} was discarded without release() or detach(), and stays held "
                "until it expires, its client is closed or the process exits",
                RuntimeWarning,
                stacklevel=2,
            )


class BaseLock(Scope):
    __slots__ = ("_client", "_handle", "_key", "_options", "_warning")

    def __init__(
        self,
        client: _native.Client,
        handle: _native.Lock,
        key: Key | KeySet,
        options: _convert.AcquireOptions,
        on_lost: OnLost | None,
    ) -> None:
        self._client = client
        self._handle = handle
        self._key = key
        self._options = options
        # The process may have been forked or monkey-patched since the client was created.
        _callbacks.start_logging()
        if on_lost is not None:
            self._listen(on_lost)

    def _get_dispatcher(self) -> Dispatcher:
        raise NotImplementedError

    def _listen(self, on_lost: OnLost) -> None:
        def handler(reason: str | None) -> None:
            if reason is not None:
                on_lost(reason)

        dispatcher = self._get_dispatcher()
        self._handle.notify_lost(dispatcher.queue, dispatcher.register_callback(handler))

    def _retain(self: L) -> L:
        """Make the application responsible for releasing the lock."""
        self._warning = _DiscardWarning(self._handle, self._key)
        self._handle.retain(_owner.current())
        return self

    def check(self) -> None:
        """Raise an exception unless the lock is held. Does not contact the server.

        Call it between the steps of a long job. See "Leases" in docs/semantics.md.

        Raises:
            LockLost: The lock was lost.
            ValueError: The lock was released or detached.
            ForkedClient: The lock belongs to the parent process.
        """
        self._handle.check()

    def detach(self) -> int:
        """Stop managing the lock without releasing it, and return its token.

        Renewal stops, and neither scope exit, `close()` nor process exit releases the lock. Pass
        the token to `Client.attach`, in any process, before the lease expires. The keys of a set
        are attached one by one, each with `lock[key].token`.
        """
        return self._handle.detach()

    @property
    def key(self) -> Key:
        """The key, as passed to `acquire`. For a set, `key` and `token` describe the first key."""
        return self.keys[0]

    @property
    def keys(self) -> tuple[Key, ...]:
        """The keys of a set in the order of acquisition, or the key of a single lock."""
        return self._key if isinstance(self._key, KeySet) else (self._key,)

    def __iter__(self) -> Iterator[Key]:
        return iter(self.keys)

    def __getitem__(self, key: Key) -> Grant:
        """Return the grant for one of `keys`, or raise `KeyError`: `locks["a"].token`."""
        token = self._handle.token_for(_convert.encode(key))
        if token is None:
            raise KeyError(key)
        return Grant(key, token)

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
        return f"<fairlock.{type(self).__name__} {self._key!r} token {self.token} {state}>"
