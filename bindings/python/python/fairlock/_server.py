"""The embedded server."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Self

from . import _convert, _native
from ._types import StrPath


class Server:
    """A server that runs on a background thread of this process, mainly for tests.

        with fairlock.Server(max_lease=60) as server:
            client = fairlock.Client(server.address)

    Args:
        listen: The `host:port` to listen on. Default: `node`, or a free port on 127.0.0.1.
        peers: All nodes of the cluster in priority order. Must be the same on every node.
        node: This node's entry in `peers`.
        data_dir: Directory that preserves locks and token order across restarts. Without it,
            state is kept only in memory. Stop such a server before the process exits, also on
            SIGTERM. Otherwise it pauses its grants for 30 s at its first start after a reboot.
        settings: Any other setting from docs/configuration.md.

    Raises:
        TypeError: A setting is unknown.
        ValueError: A setting is invalid.
        ServerError: The server could not start.
    """

    def __init__(
        self,
        listen: str | None = None,
        *,
        peers: Sequence[str] | None = None,
        node: str | None = None,
        data_dir: StrPath | None = None,
        **settings: StrPath | bytes | float | timedelta | bool | None,
    ) -> None:
        for name in settings:
            _check_name(name)

        settings["listen"] = None if listen is None else _convert.text(listen, "listen")
        settings["node"] = None if node is None else _convert.text(node, "node")
        if peers is not None:
            settings["peers"] = ",".join(_convert.addresses(peers, "peers"))

        directory = None if data_dir is None else _convert.path(data_dir, "data_dir")
        pairs = [(name, _format(value)) for name, value in settings.items() if value is not None]
        self._handle = _native.Server(directory, pairs)

    @staticmethod
    def free_address() -> str:
        """Reserve a loopback address for a server that this process will start later.

        Use it to build `peers` before the first node starts.
        """
        return _native.Server.free_address()

    @property
    def address(self) -> str:
        """The `host:port` that the server listens on."""
        return self._handle.address

    def stop(self) -> None:
        """Shut down gracefully, handing off to a standby if there is one. Idempotent."""
        self._handle.stop()

    def kill(self) -> None:
        """Stop immediately without a handoff, to simulate a crash. Idempotent."""
        self._handle.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<fairlock.Server on {self.address}>"


def _check_name(name: str) -> None:
    known = _native.Server.setting_names()
    if name in known:
        return

    import difflib  # Only this error needs it.

    matches = difflib.get_close_matches(name, known, n=1)
    hint = f"; did you mean {matches[0]!r}?" if matches else ""
    raise TypeError(f"unknown server setting {name!r}{hint}")


def _format(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, float):
        # Only durations have fractions, and their resolution is a millisecond.
        return f"{value:.3f}"
    return value.decode() if isinstance(value, bytes) else str(value)
