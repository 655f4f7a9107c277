"""Exception classes. `src/error.rs` instantiates them by name, without calling `__init__`."""

from typing import TYPE_CHECKING, Any, ClassVar

from ._convert import held_lock
from ._types import HeldLock, LostReason


class Error(Exception):
    """Base class of fairlock's exceptions. Invalid arguments raise `ValueError` or `TypeError`."""

    is_retryable: bool
    """Whether the same call may succeed later."""

    key: str | None
    """The key concerned, if any, without the namespace. Invalid UTF-8 becomes U+FFFD."""

    key_bytes: bytes | None
    """The exact key."""

    # `__getattr__` supplies these defaults. They are not class attributes, because Ray raises a
    # subclass that forwards only missing attributes to the original error.
    _defaults: ClassVar[dict[str, object]] = {"is_retryable": False, "key": None, "key_bytes": None}

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any name.

        def __getattr__(self, name: str) -> object:
            if name in self._defaults:
                return self._defaults[name]
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")


class WaitTimeout(Error, TimeoutError):
    """The lock was not granted within `wait`, by `deadline`, or at once with `blocking=False`."""

    position: int | None
    """The request's last position in the queue, starting at 1.

    It is `None` if the client may not inspect the key, a grant arrived too late, or the
    request was not among the first or last 100 waiters.
    """

    _holder: Any  # A `_native.HeldLock`, which exists only for type checkers, or `None`.
    _defaults = {**Error._defaults, "position": None, "_holder": None}

    @property
    def holder(self) -> HeldLock | None:
        """The key's holder when the wait ended, chosen as in `KeyState`.

        It is `None` if the client may not inspect the key, the key had no holder, or a grant
        arrived too late.
        """
        return None if self._holder is None else held_lock(self._holder)


class WouldDeadlock(Error, RuntimeError):
    """A scope would wait for another scope that cannot end until it does. See `Client.lock`."""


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
    """The lock is no longer held.

    Release it anyway, or its key can stay held until the lease expires. A `with` block does that.
    """

    reason: LostReason
    """See `Lock.lost_reason`."""

    def __init__(self, message: str = "", reason: LostReason = "taken") -> None:
        super().__init__(message)
        self.reason = reason


class ReleaseUnconfirmed(Error):
    """No server confirmed a release within 5 seconds. The lock may be held until it expires."""


class StaleToken(Error):
    """A fenced transaction found a higher token for the key, so the lock is lost."""


class ClientClosed(Error):
    """The client was closed before or during the call."""


class ForkedClient(Error):
    """A forked child used a lock or an embedded server that belongs to its parent."""


class ServerError(Error):
    """The embedded server failed to start or stopped unexpectedly."""


class InternalError(Error):
    """A bug in fairlock. Please report it with the message."""


def check_interrupts() -> None:
    """Let the interpreter raise an asynchronous exception. `src/blocking.rs` calls this."""
