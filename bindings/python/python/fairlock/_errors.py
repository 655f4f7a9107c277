"""Exception classes. `src/error.rs` instantiates them by name, without calling `__init__`."""


class Error(Exception):
    """Base class of fairlock's exceptions. Invalid arguments raise `ValueError` or `TypeError`."""

    is_retryable: bool = False
    """Whether the same call may succeed later."""

    key: str | bytes | None = None
    """The key concerned, if any, without the namespace. A `str` if it is valid UTF-8."""


class WaitTimeout(Error, TimeoutError):
    """The lock was not granted within `wait`, or at once with `blocking=False`."""


class WouldDeadlock(Error, RuntimeError):
    """A thread, greenlet or task nested two scopes for one key that cannot share a lock."""


class ConnectionFailed(Error, ConnectionError):
    """No active server could be reached. The message lists each address and its error."""


class Refused(Error):
    """The server rejected the request."""

    code: str
    """The protocol error code, such as `auth`, `denied`, `busy`, `conflict` or `version`."""

    def __init__(self, message: str = "", code: str = "") -> None:
        super().__init__(message)
        self.code = code


class LockLost(Error):
    """The lock is no longer held."""

    reason: str
    """`expired`, `taken`, `unconfirmed` or `closed`. See `Lock.lost_reason`."""

    def __init__(self, message: str = "", reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class ReleaseUnconfirmed(Error):
    """No server confirmed a release within 5 seconds. The lock may be held until it expires."""


class StaleToken(Error):
    """A `Fence` has already seen a higher token for the key."""


class ClientClosed(Error):
    """The client was closed before or during the call."""


class ForkedClient(Error):
    """A forked child used a lock or an embedded server that belongs to its parent."""


class ServerFailed(Error):
    """The embedded server failed to start or stopped unexpectedly."""


class InternalError(Error):
    """A bug in fairlock. Please report it with the message."""
