"""Type aliases and query results. The field order matches `src/convert.rs`."""

import os
from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

Duration = float | timedelta
Key = str | bytes
KeyFunction = Callable[..., Key]
OnLost = Callable[[str], object]
StrPath = str | os.PathLike[str]


class KeyState(NamedTuple):
    """The result of `Client.inspect`. The holder's fields are `None` if the key is free."""

    held: bool
    waiters: int
    """Length of the queue."""
    token: int | None
    remaining: float | None
    """Seconds until the lease expires."""
    name: str | None
    """The holder's client name."""
    address: str | None
    """The holder's network address, as seen by the server."""


class HeldLock(NamedTuple):
    """An entry of a `LockPage`. The other fields are as in `KeyState`."""

    key: Key
    """A `str` if the key is valid UTF-8, otherwise `bytes`."""
    token: int
    remaining: float
    waiters: int
    name: str | None
    address: str


class LockPage(NamedTuple):
    """The result of `Client.locks`."""

    locks: list[HeldLock]
    """Held locks, in an order chosen by the server."""
    next: Key | None
    """The `after` argument for the next page, or `None` on the last page."""


class Waiter(NamedTuple):
    """A queued request."""

    position: int
    """Position in the queue, starting at 1."""
    waited: float
    """Seconds spent in the queue."""
    name: str | None
    address: str


class Waiters(NamedTuple):
    """The result of `Client.waiters`."""

    total: int
    """Length of the queue."""
    first: list[Waiter]
    """Up to `limit` waiters from the head of the queue."""


class Status(NamedTuple):
    """The result of `Client.status`."""

    role: str
    """`starting`, `standby`, `active` or `leaving`."""
    node: str
    """Address of the node that replied."""
    active: str | None
    """Address of the active node, if known."""
    term: int
    held: int
    """Number of held locks."""
    waiting: int
    """Number of queued requests."""
    connections: int
    standbys: list[str]
    """Standbys that have a replica of this node's state."""
    peers: list[str]
    """All nodes of the cluster in priority order, including this one."""
