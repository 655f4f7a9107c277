"""Fair distributed locks with leases and fencing tokens.

    client = fairlock.Client("127.0.0.1:7420")
    with client.lock("order:42", wait=5) as lock:
        write_order(lock.token)

`AsyncClient` is the asyncio equivalent, and `Server` is an embedded server for tests. All durations
are seconds or `timedelta` objects. Pages such as docs/semantics.md are in this package's directory.

`fairlock.dbapi`, `fairlock.django` and `fairlock.sqlalchemy` provide fenced transactions.
"""

import sys

# The extension module is initialized once, and raises the exception classes of that import.
# coverage.py and Temporal import a package again with other `sys.modules`, so keep the modules of
# the first import on `sys`, and reuse them.
_first_import = vars(sys).setdefault("_fairlock_modules", {})
sys.modules.update(_first_import)

# Also reuse the modules that the first import has loaded lazily, or the lazy names that it has not
# resolved yet would get other classes.
sys.modules.update(
    (module.__name__, module)
    for name, module in list(vars(sys.modules[__name__]).items())
    if name in ("_async_lock", "_asyncio", "_event_loop")
)

from ._blocking import Client, Election, LockScope
from ._errors import (
    ClientClosed,
    ConnectionFailed,
    Error,
    ForkedClient,
    InternalError,
    LockLost,
    Refused,
    ReleaseUnconfirmed,
    ServerError,
    StaleToken,
    WaitTimeout,
    WouldDeadlock,
)
from ._lock import Lock
from ._native import VERSION as __version__
from ._scope import current_lock
from ._server import Server
from ._types import (
    FenceSql,
    GrantState,
    HeldLock,
    Holders,
    KeyState,
    Leader,
    LockEnd,
    LockPage,
    LostReason,
    Mode,
    SqlDialect,
    Status,
    Waiter,
    Waiters,
)

# Record this package's modules for a later import.
_first_import.update(
    (name, module) for name, module in list(sys.modules.items()) if name.split(".")[0] == __name__
)

# asyncio is slow to import.
lazy from ._async_lock import AsyncLock
lazy from ._asyncio import AsyncClient, AsyncElection, AsyncLockScope

__all__ = [
    "AsyncClient",
    "AsyncElection",
    "AsyncLock",
    "AsyncLockScope",
    "Client",
    "ClientClosed",
    "ConnectionFailed",
    "Election",
    "Error",
    "FenceSql",
    "ForkedClient",
    "GrantState",
    "HeldLock",
    "Holders",
    "InternalError",
    "KeyState",
    "Leader",
    "Lock",
    "LockEnd",
    "LockLost",
    "LockPage",
    "LockScope",
    "LostReason",
    "Mode",
    "Refused",
    "ReleaseUnconfirmed",
    "Server",
    "ServerError",
    "SqlDialect",
    "StaleToken",
    "Status",
    "WaitTimeout",
    "Waiter",
    "Waiters",
    "WouldDeadlock",
    "__version__",
    "current_lock",
]
