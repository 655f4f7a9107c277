"""The keyword arguments of clients and of their acquire methods.

Each `TypedDict` lists a method's options, for both type checkers and the check at run time.
`BaseClient.__init__`, `Client.acquire` and `Client.lock` document them.
"""

import logging
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypedDict

from . import _convert, _tracing
from ._types import Duration, Key, OnLost, StrPath

_logger = logging.getLogger("fairlock")


class ClientOptions(TypedDict, total=False):
    namespace: Key | None
    name: str | None
    secret: str | bytes | None
    secret_file: StrPath | None
    connect_timeout: Duration | None
    retry_for: Duration | None
    follow_redirects: Literal["any", "listed"] | None
    tls: bool | None
    ca_file: StrPath | None
    cert_file: StrPath | None
    key_file: StrPath | None
    server_name: str | None


class _LeaseOptions(TypedDict, total=False):
    lease: Duration | None
    max_hold: Duration | None
    on_lost: OnLost | None


class _WaitOptions(TypedDict, total=False):
    wait: Duration | None
    deadline: float | None
    blocking: bool


class AttachOptions(_LeaseOptions, total=False):
    keep_alive: bool | None


class TryAcquireOptions(AttachOptions, total=False):
    shared: bool
    limit: int | None
    weight: int | None
    min_hold: Duration | None
    release_after_disconnect: Duration | None
    value: str | bytes | None


class AcquireOptions(TryAcquireOptions, _WaitOptions):
    pass


class CampaignOptions(_LeaseOptions, _WaitOptions, total=False):
    min_hold: Duration | None
    release_after_disconnect: Duration | None
    raise_on_lost: bool


class SemaphoreOptions(CampaignOptions, AttachOptions, total=False):
    weight: int | None
    value: str | bytes | None
    reentrant: bool


class ScopeOptions(SemaphoreOptions, AcquireOptions):
    pass


_CONVERTERS: dict[str, Callable[[Any, str], object]] = {
    # Options of a client.
    "namespace": _convert.encode,
    "name": _convert.text,
    "secret": _convert.encode,
    "secret_file": _convert.path,
    "connect_timeout": _convert.seconds,
    "retry_for": _convert.seconds,
    "follow_redirects": _convert.text,
    "tls": _convert.flag,
    "ca_file": _convert.path,
    "cert_file": _convert.path,
    "key_file": _convert.path,
    "server_name": _convert.text,
    # Options of an acquire.
    "shared": _convert.flag,
    "limit": _convert.permits,
    "weight": _convert.permits,
    "value": _convert.encode,
    "lease": _convert.seconds,
    "wait": _convert.wait,
    "deadline": _convert.deadline,
    "blocking": _convert.flag,
    "keep_alive": _convert.flag,
    "min_hold": _convert.seconds,
    "max_hold": _convert.seconds,
    "release_after_disconnect": _convert.seconds,
    "on_lost": _convert.callback,
    "reentrant": _convert.flag,
    "raise_on_lost": _convert.flag,
}

# redis-py's names, and options of other methods.
_REPLACEMENTS = {
    "wait": "acquire() or lock() to wait for a key",
    "timeout": "lease= for how long the lock lasts, or wait= for how long to wait for it",
    "blocking_timeout": "wait=",
    "host": "servers='host:port'",
    "port": "servers='host:port'",
    "username": "secret='user:password'",
    "password": "secret=",
}


def convert(given: Mapping[str, object], accepted: Any) -> dict[str, Any]:
    """Check `given` against the `TypedDict` class `accepted`. `None` selects the default."""
    converted = {}
    for name, value in given.items():
        if name not in accepted.__optional_keys__:
            hint = f"; use {_REPLACEMENTS[name]}" if name in _REPLACEMENTS else ""
            raise TypeError(f"unexpected keyword argument {name!r}{hint}")
        if value is not None:
            converted[name] = _CONVERTERS[name](value, name)
    return converted


@dataclass(kw_only=True)
class Options:
    """The validated options of an acquire or attach. `src/records.rs` reads them by name."""

    shared: bool = False
    limit: int | None = None
    weight: int | None = None
    value: bytes | None = None
    is_campaign: bool = False
    lease: float | None = None
    wait: float | None = None  # As in the public API, both `None` and 0 mean no limit.
    deadline: float | None = None
    blocking: bool = True
    keep_alive: bool | None = None
    min_hold: float | None = None
    max_hold: float | None = None
    release_after_disconnect: float | None = None
    on_lost: OnLost | None = None
    reentrant: bool = False
    raise_on_lost: bool = True

    def time_left(self) -> float | None:
        """Return the seconds until the deadline, or `None` without one. It is 0 if not `blocking`.

        The Rust client takes this instead of `deadline`, because its clock may differ from
        Python's. It takes `wait` separately.
        """
        if not self.blocking:
            return 0
        if self.deadline is None or self.deadline == math.inf:
            return None
        return max(0, self.deadline - time.monotonic())


def should_log() -> bool:
    """Return whether to log an acquire that starts now, and its release."""
    # The instrumentation takes its measurements from the log records.
    return _tracing.current is not None or _logger.isEnabledFor(logging.DEBUG)


def parse(given: Mapping[str, object], accepted: Any, **fixed: Any) -> Options:
    """Validate a method's keyword arguments. `fixed` has those that the method itself sets."""
    options = Options(**convert(given, accepted), **fixed)
    # The Rust client checks the other combinations, but has no `blocking` option.
    if not options.blocking and (options.wait is not None or options.deadline is not None):
        raise ValueError("blocking=False cannot be combined with wait or deadline")
    return options
