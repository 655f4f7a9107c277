"""Type aliases and query results.

`_convert` builds the results from the records of `src/records.rs`, mostly by passing their fields
by name. `KeyState` has a different shape: its record nests the holder, whose fields are flat here.
"""

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

Duration = float | timedelta
Key = str | bytes
KeyFunction = Callable[..., Key]
KeysFunction = Callable[..., Iterable[Key]]
LostReason = Literal["expired", "taken", "unconfirmed", "closed"]
LockEnd = Literal[LostReason, "released"]
Mode = Literal["exclusive", "shared", "permit"]
GrantState = Literal["held", "disconnected", "released", "expired", "outranked"]
SqlDialect = Literal["postgresql", "mysql", "mariadb", "sqlite"]
OnLost = Callable[[LostReason], object]
StrPath = str | os.PathLike[str]


class _LossyText(str):
    """Text that was decoded from invalid UTF-8, and that remembers the exact bytes.

    A result keeps the bytes here instead of in a field of its own, because `json` would reject a
    `bytes` field.
    """

    exact: bytes


def to_text(data: bytes) -> str:
    """Decode `data` so that `_to_bytes` restores it, even if it is not valid UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        text = _LossyText(data, errors="replace")
        text.exact = data
        return text


def _to_bytes(text: str) -> bytes:
    return text.exact if isinstance(text, _LossyText) else text.encode()


@dataclass(frozen=True, slots=True)
class FenceSql:
    """The statements from `Lock.fence_sql`. They have no parameters and no results to read."""

    table: str
    """Creates the table `fairlock_fence`. It is the same for every lock."""
    claim: str
    """Records the grant's tokens. Run it once after the acquire, in autocommit mode."""
    check: str
    """Run it first in every transaction. Unless the table has the grant's tokens, it raises the
    driver's error, which contains "stale fencing token"."""
    reset: str | None
    """For MySQL, restores the connection's idle limit. Run it after the commit or rollback."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an `Election`."""

    value: str
    """The value passed to `campaign`. Invalid UTF-8 becomes U+FFFD."""
    token: int
    """The fencing token of this leadership."""
    name: str | None
    """The leader's client name."""

    @property
    def value_bytes(self) -> bytes:
        """The exact value."""
        return _to_bytes(self.value)


@dataclass(frozen=True, slots=True)
class KeyState:
    """The result of `Client.inspect`. The holder's fields are `None` if the key is free.

    With several holders, they describe the oldest, or the newest if the oldest is outranked.
    `Client.holders` lists them all.
    """

    held: bool
    waiters: int
    """Length of the queue."""
    token: int | None = None
    state: GrantState | None = None
    """A `"disconnected"` grant is valid, but its client has no connection to the server. A
    `"released"` or `"expired"` one has ended, and only its `min_hold` keeps the key held. An
    `"outranked"` one was evicted or lost a conflict, and awaits its release or expiry."""
    age: float | None = None
    """Seconds since the grant."""
    remaining: float | None = None
    """Seconds until the lease expires, or until the `min_hold` of an ended grant has passed."""
    user: str | None = None
    """The holder's authenticated user, or `None` if it did not log in as a user."""
    name: str | None = None
    """The holder's client name."""
    address: str | None = None
    """The holder's network address, as seen by the server."""
    mode: Mode | None = None
    limit: int | None = None
    """The limit of the request, if `mode` is `"permit"`."""
    weight: int | None = None
    """Number of permits, or 1 for a lock."""
    holders: int = 0
    """Number of holders."""
    held_weight: int = 0
    """Sum of the weights of all holders."""
    value: str | None = None
    """The value that the holder published. Invalid UTF-8 becomes U+FFFD."""

    @property
    def value_bytes(self) -> bytes | None:
        """The exact value."""
        return None if self.value is None else _to_bytes(self.value)


@dataclass(frozen=True, slots=True)
class HeldLock:
    """An entry of a `LockPage` or of `Holders`. The other fields are as in `KeyState`."""

    key: str
    """Invalid UTF-8 becomes U+FFFD."""
    token: int
    state: GrantState
    age: float
    remaining: float
    waiters: int
    user: str | None
    name: str | None
    address: str
    mode: Mode
    limit: int | None
    weight: int
    holders: int
    held_weight: int
    value: str | None

    @property
    def key_bytes(self) -> bytes:
        """The exact key."""
        return _to_bytes(self.key)

    @property
    def value_bytes(self) -> bytes | None:
        """The exact value."""
        return None if self.value is None else _to_bytes(self.value)


@dataclass(frozen=True, slots=True)
class Holders:
    """The result of `Client.holders`."""

    count: int
    """Number of holders."""
    first: list[HeldLock]
    """Up to `limit` holders, in token order."""


@dataclass(frozen=True, slots=True)
class LockPage:
    """The result of `Client.locks`."""

    locks: list[HeldLock]
    """Held locks, in an order chosen by the server."""
    next: str | None
    """An opaque cursor to pass as `after` for the next page, or `None` on the last page."""


@dataclass(frozen=True, slots=True)
class Waiter:
    """A queued request."""

    position: int
    """Position in the queue, starting at 1."""
    waited: float
    """Seconds spent in the queue."""
    user: str | None
    name: str | None
    address: str
    mode: Mode
    limit: int | None
    weight: int


@dataclass(frozen=True, slots=True)
class Waiters:
    """The result of `Client.waiters`."""

    count: int
    """Length of the queue."""
    first: list[Waiter]
    """Up to `limit` waiters from the head of the queue."""


@dataclass(frozen=True, slots=True)
class Status:
    """The result of `Client.status`."""

    role: Literal["starting", "standby", "active", "leaving"]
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
    preemption_suspended: bool
    """Whether a requested handoff keeps a lower-priority node active."""
    problem: str | None
    """The node's misconfiguration, journal failure or wait for absent peers, if any."""
    cluster_id: str | None
    """ID of the node's cluster as 16 hex digits, or `None` until it has formed or joined one."""
    version: str
    """The node's software version, such as `0.1.0`."""
