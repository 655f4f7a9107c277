"""Fair distributed locks with leases and fencing tokens.

    client = fairlock.Client("127.0.0.1:7420")
    with client.lock("order:42", wait=5) as lock:
        write_order(lock.token)

`AsyncClient` is the asyncio equivalent, and `Server` is an embedded server for tests. All durations
are seconds or `timedelta` objects.
"""

from typing import TYPE_CHECKING

from ._blocking import Client, Lock, LockScope
from ._errors import (
    ClientClosed,
    ConnectionFailed,
    Error,
    ForkedClient,
    InternalError,
    LockLost,
    Refused,
    ReleaseUnconfirmed,
    ServerFailed,
    StaleToken,
    WaitTimeout,
    WouldDeadlock,
)
from ._fence import Fence
from ._native import VERSION as __version__
from ._scope import current_lock
from ._server import Server
from ._types import HeldLock, KeyState, LockPage, Status, Waiter, Waiters

if TYPE_CHECKING:
    from ._asyncio import AsyncClient, AsyncLock, AsyncLockScope

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncLockScope",
    "Client",
    "ClientClosed",
    "ConnectionFailed",
    "Error",
    "Fence",
    "ForkedClient",
    "HeldLock",
    "InternalError",
    "KeyState",
    "Lock",
    "LockLost",
    "LockPage",
    "LockScope",
    "Refused",
    "ReleaseUnconfirmed",
    "Server",
    "ServerFailed",
    "StaleToken",
    "Status",
    "WaitTimeout",
    "Waiter",
    "Waiters",
    "WouldDeadlock",
    "__version__",
    "current_lock",
]


def __getattr__(name: str) -> object:
    # Loaded lazily because asyncio is slow to import.
    if name in ("AsyncClient", "AsyncLock", "AsyncLockScope"):
        from . import _asyncio

        globals()[name] = value = getattr(_asyncio, name)
        return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
