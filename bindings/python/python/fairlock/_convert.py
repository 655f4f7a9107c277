"""Converts arguments to the built-in types that `_native` accepts, and its results back.

The Rust client enforces limits such as the key length and the minimum lease.
"""

import functools
import inspect
import math
import operator
import os
import reprlib
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from ._types import (
    Duration,
    HeldLock,
    Holders,
    Key,
    KeyState,
    Leader,
    LockPage,
    OnLost,
    Status,
    StrPath,
    Waiter,
    Waiters,
    to_text,
)

if TYPE_CHECKING:  # `_native` imports this module while it is being initialized.
    from . import _native

# One key, or a lock set.
Keys = bytes | list[bytes]

_MAX_SECONDS = 2.0**63  # Exclusive.
_NANOSECOND = 1e-9
_MAX_TOKEN = 2**63 - 1
_MAX_ROWS = 100_000
_MAX_PERMITS = 2**32 - 1


def _type_error(name: str, expected: str, value: object) -> TypeError:
    # Do not show a secret, or an address, which can be a URL that contains one.
    shown = "" if name.endswith(("secret", "servers")) else f" ({reprlib.repr(value)})"
    return TypeError(f"{name} must be {expected}, not {type(value).__name__}{shown}")


def encode(value: str | bytes, name: str = "key") -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    raise _type_error(name, "str or bytes", value)


def key_set(keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise _type_error("keys", "a list of keys", keys)
    return [encode(key) for key in keys]


def scope_keys(keys: Any, convert: Callable[[Any], Keys]) -> Keys | Callable[..., Keys]:
    """Convert `keys`, or if it is a decorator's function, wrap it to convert its results."""
    if callable(keys):
        # Unlike a closure, this can be pickled.
        return functools.partial(_call_for_keys, keys, convert)
    return convert(keys)


def _call_for_keys(
    function: Callable[..., Any], convert: Callable[[Any], Keys], /, *args: Any, **kwargs: Any
) -> Keys:
    return convert(function(*args, **kwargs))


def seconds(value: Duration, name: str) -> float:
    # An ordinary number needs none of the checks below.
    if (type(value) is int or type(value) is float) and 0.001 <= value < 1e9:
        return value

    if isinstance(value, timedelta):
        value = value.total_seconds()
    elif isinstance(value, bool) or not hasattr(value, "__float__"):
        raise _type_error(name, "a number of seconds or a timedelta", value)
    try:
        number = float(value)
    except OverflowError:
        raise ValueError(f"{name} is out of range") from None

    if number < 0:
        hint = "; use deadline= for a computed wait" if name == "wait" else ""
        raise ValueError(f"{name} must not be negative, got {value}{hint}")
    if math.isnan(number) or number >= _MAX_SECONDS:
        raise ValueError(f"{name} is out of range, got {value}")

    # A tiny wait must not be rounded to zero, which means no limit.
    return _NANOSECOND if 0 < number < _NANOSECOND else number


def optional_seconds(value: Duration | None, name: str) -> float | None:
    return None if value is None else seconds(value, name)


def time_limit(value: Duration | None, name: str) -> float | None:
    """Like `optional_seconds`, but infinity also means no limit."""
    return None if value is None or value == math.inf else seconds(value, name)


def wait(value: Duration, name: str) -> float:
    """Convert the `wait` option. Infinity becomes 0, which also means no limit."""
    if isinstance(value, bool):
        raise TypeError(f"wait must be a duration, got {value}; did you mean blocking={value}?")
    return time_limit(value, name) or 0


def deadline(value: float, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _type_error(name, "a time.monotonic() value", value)
    # NaN fails both tests.
    if not (-math.inf <= value < _MAX_SECONDS or value == math.inf):
        raise ValueError(f"{name} is out of range, got {value}")
    return value


def text(value: str, name: str) -> str:
    if not isinstance(value, str):
        raise _type_error(name, "str", value)
    return value


def path(value: StrPath, name: str) -> str:
    if not isinstance(value, str | bytes | os.PathLike):
        raise _type_error(name, "a path", value)
    return os.fsdecode(value)


def flag(value: bool, name: str) -> bool:
    if not isinstance(value, bool):
        raise _type_error(name, "bool", value)
    return value


def _positive_int(value: int, name: str, maximum: int) -> int:
    if isinstance(value, bool):
        raise _type_error(name, "int", value)
    try:
        number = operator.index(value)
    except TypeError:
        raise _type_error(name, "int", value) from None

    if not 1 <= number <= maximum:
        raise ValueError(f"{name} must be between 1 and {maximum}, got {number}")
    return number


def token(value: int) -> int:
    return _positive_int(value, "token", _MAX_TOKEN)


def row_limit(value: int) -> int:
    return _positive_int(value, "limit", _MAX_ROWS)


def permits(value: int, name: str = "limit") -> int:
    return _positive_int(value, name, _MAX_PERMITS)


def addresses(value: str | Sequence[str], name: str) -> list[str]:
    if isinstance(value, str):
        return [value]

    if isinstance(value, bytes) or not isinstance(value, Sequence):
        raise _type_error(name, "a 'host:port' string or a list of them", value)
    for address in value:
        if not isinstance(address, str):
            raise _type_error(f"each item of {name}", "a 'host:port' string", address)
    return list(value)


def prefix(value: Key | None) -> bytes:
    return b"" if value is None else encode(value, "prefix")


def cursor(after: str | None) -> bytes | None:
    """Return the key in the `next` of a `LockPage`, or `None` for the first page."""
    if after is None:
        return None
    if not isinstance(after, str):
        raise _type_error("after", "a str", after)

    try:
        return bytes.fromhex(after) or None
    except ValueError:
        raise ValueError(f"after must be the cursor of a page, got {after!r}") from None


def callback(value: OnLost, name: str) -> OnLost:
    if not callable(value):
        raise _type_error(name, "callable", value)
    if inspect.iscoroutinefunction(value):
        raise TypeError(f"{name} must not be a coroutine function, because it is never awaited")
    return value


def decode(data: bytes) -> str:
    return data.decode(errors="replace")


def describe(keys: Keys) -> str:
    """Return the quoted keys, for a message."""
    key_list = keys if isinstance(keys, list) else [keys]
    return ", ".join(repr(decode(key)) for key in key_list)


def _with_text(record: _native.HeldLock) -> dict[str, Any]:
    """Return a copy of `record` whose key and value are decoded."""
    value = None if record["value"] is None else to_text(record["value"])
    return {**record, "key": to_text(record["key"]), "value": value}


def held_lock(record: _native.HeldLock) -> HeldLock:
    return HeldLock(**_with_text(record))


def status(record: _native.Status) -> Status:
    return Status(**record)


def key_state(record: _native.KeyState) -> KeyState:
    if record["holder"] is None:
        return KeyState(held=False, waiters=record["waiters"])

    fields = _with_text(record["holder"])
    del fields["key"]
    return KeyState(held=True, **fields)


def holders(record: _native.Holders) -> Holders:
    return Holders(count=record["count"], first=[held_lock(lock) for lock in record["first"]])


def leader(record: _native.Leader | None) -> Leader | None:
    if record is None:
        return None
    return Leader(value=to_text(record["value"]), token=record["token"], name=record["name"])


def waiters(record: _native.Waiters) -> Waiters:
    return Waiters(count=record["count"], first=[Waiter(**waiter) for waiter in record["first"]])


def lock_page(record: _native.LockPage) -> LockPage:
    # A key need not be text, but the cursor must survive JSON and URLs.
    next_cursor = None if record["next"] is None else record["next"].hex()
    return LockPage(locks=[held_lock(lock) for lock in record["locks"]], next=next_cursor)
