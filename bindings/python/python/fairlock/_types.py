"""Type aliases and query results. The field order matches `src/convert.rs`."""

import os
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Literal, NamedTuple

Duration = float | timedelta
Key = str | bytes
KeyFunction = Callable[..., Key]
KeysFunction = Callable[..., Iterable[Key]]
Mode = Literal["exclusive", "shared", "permit"]
OnLost = Callable[[str], object]
StrPath = str | os.PathLike[str]


class KeySet(tuple[Key, ...]):
    """The keys of a lock set, in the order of acquisition."""

    __slots__ = ()


class Grant(NamedTuple):
    """The result of `lock[key]`."""

    key: Key
    token: int
    """The fencing token for this key."""


class Leader(NamedTuple):
    """The leader of an `Election`."""

    value: str | bytes
    """The value passed to `campaign`. A `str` if it is valid UTF-8."""
    token: int
    """The fencing token of this leadership."""
    name: str | None
    """The leader's client name."""


class KeyState(NamedTuple):
    """The result of `Client.inspect`. The holder's fields are `None` if the key is free.

    With several holders, they describe the latest. `Client.holders` lists them all.
    """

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
    mode: Mode | None
    limit: int | None
    """The semaphore's limit, if `mode` is `"permit"`."""
    holders: int
    """Number of holders."""
    value: str | bytes | None
    """The value that a leader published. A `str` if it is valid UTF-8."""


class HeldLock(NamedTuple):
    """An entry of a `LockPage` or of `Holders`. The other fields are as in `KeyState`."""

    key: Key
    """A `str` if the key is valid UTF-8, otherwise `bytes`."""
    token: int
    remaining: float
    waiters: int
    name: str | None
    address: str
    mode: Mode
    limit: int | None
    holders: int
    value: str | bytes | None


class Holders(NamedTuple):
    """The result of `Client.holders`."""

    total: int
    """Number of holders."""
    first: list[HeldLock]
    """Up to `limit` holders, in token order."""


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
    mode: Mode
    limit: int | None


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
    voters: int | None
    """Number of voting members in Raft mode, or `None` in priority mode."""
    config_error: str | None
    """The misconfiguration that keeps this node from serving, if any."""
