"""Converts arguments to the built-in types that `_native` accepts, and its results back.

The Rust client enforces limits such as the key length and the minimum lease.
"""

import math
import operator
import os
import reprlib
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any

from ._types import (
    Duration,
    HeldLock,
    Holders,
    Key,
    KeySet,
    KeysFunction,
    KeyState,
    Leader,
    LockPage,
    OnLost,
    StrPath,
    Waiter,
    Waiters,
)

# (shared, limit, value), or None for a plain exclusive lock
ModeOptions = tuple[bool, int | None, bytes] | None
# (lease, wait, blocking, keep_alive, min_hold, max_hold, mode), as in `src/client.rs`
AcquireOptions = tuple[
    float | None, float | None, bool, bool | None, float | None, float | None, ModeOptions
]

_CO_COROUTINE = 0x80  # inspect.CO_COROUTINE, without the cost of importing inspect


def _type_error(name: str, expected: str, value: object) -> TypeError:
    # Addresses can be URLs that contain a secret.
    shown = "" if name.endswith(("secret", "servers")) else f" ({reprlib.repr(value)})"
    return TypeError(f"{name} must be {expected}, not {type(value).__name__}{shown}")


def encode(value: str | bytes, name: str = "key") -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    raise _type_error(name, "str or bytes", value)


def key_set(keys: Iterable[Key]) -> KeySet:
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise _type_error("keys", "a list of keys", keys)
    unique = {encode(key): key for key in keys}
    return KeySet(unique[encoded] for encoded in sorted(unique))


def scope_keys(keys: Iterable[Key] | KeysFunction) -> KeySet | Callable[..., KeySet]:
    if callable(keys):
        return lambda *args, **kwargs: key_set(keys(*args, **kwargs))
    return key_set(keys)


def encode_keys(key: Key | KeySet) -> bytes | list[bytes]:
    if isinstance(key, str):
        return key.encode()
    return [encode(each) for each in key] if isinstance(key, KeySet) else encode(key)


def seconds(value: Duration, name: str) -> float:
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
    if not 0 <= number < 2.0**63:
        problem = "must not be negative" if number < 0 else "is out of range"
        hint = " (use 0 to wait without limit)" if name == "wait" else ""
        raise ValueError(f"{name} {problem}, got {value}{hint}")
    # A tiny wait must not be rounded to zero, which means no limit.
    return 1e-9 if 0 < number < 1e-9 else number


def optional_seconds(value: Duration | None, name: str) -> float | None:
    return None if value is None else seconds(value, name)


def time_limit(value: Duration | None, name: str) -> float | None:
    return None if value is None or value == math.inf else seconds(value, name)


def optional_str(value: str | None, name: str) -> str | None:
    if value is None or isinstance(value, str):
        return value
    raise _type_error(name, "str", value)


def optional_path(value: StrPath | None) -> str | None:
    return None if value is None else os.fsdecode(value)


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
    return _positive_int(value, "token", 2**63 - 1)


def limit(value: int) -> int:
    return _positive_int(value, "limit", 100_000)


def permits(value: int) -> int:
    return _positive_int(value, "limit", 2**32 - 1)


def addresses(value: str | Sequence[str], name: str) -> list[str]:
    if isinstance(value, str):
        return [value]
    if isinstance(value, bytes) or not isinstance(value, Sequence):
        raise _type_error(name, "a 'host:port' string or a list of them", value)
    for address in value:
        if not isinstance(address, str):
            raise _type_error(f"each item of {name}", "a 'host:port' string", address)
    return list(value)


def acquire_options(
    lease: Duration | None,
    keep_alive: bool | None,
    max_hold: Duration | None,
    on_lost: OnLost | None,
    min_hold: Duration | None = None,
    wait: Duration | None = None,
    blocking: bool = True,
    shared: bool = False,
    limit: int | None = None,
    value: bytes = b"",
) -> AcquireOptions:
    if on_lost is not None:
        _check_on_lost(on_lost)
    if blocking is not True and not flag(blocking, "blocking") and wait is not None:
        raise ValueError(f"wait cannot be combined with blocking=False, got {wait}")
    if isinstance(wait, bool):
        raise TypeError(f"wait must be a duration, got {wait}; did you mean blocking={wait}?")
    mode = None
    if shared is not False or limit is not None or value:
        mode = (flag(shared, "shared"), None if limit is None else permits(limit), value)
    return (
        None if lease is None else seconds(lease, "lease"),
        None if wait is None else time_limit(wait, "wait"),
        blocking,
        None if keep_alive is None else flag(keep_alive, "keep_alive"),
        None if min_hold is None else seconds(min_hold, "min_hold"),
        None if max_hold is None else seconds(max_hold, "max_hold"),
        mode,
    )


def page_options(
    prefix: Key | None, after: Key | None, rows: int
) -> tuple[bytes, bytes | None, int]:
    return (
        b"" if prefix is None else encode(prefix, "prefix"),
        None if after is None else encode(after, "after"),
        limit(rows),
    )


def _check_on_lost(callback: OnLost) -> None:
    if not callable(callback):
        raise _type_error("on_lost", "callable", callback)
    code = getattr(callback, "__code__", None)
    if getattr(code, "co_flags", 0) & _CO_COROUTINE:
        raise TypeError("on_lost must not be a coroutine function, because it is never awaited")


def decode_key(key: bytes) -> Key:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def _held_lock(row: tuple[Any, ...]) -> HeldLock:
    key, *fields, value = row
    return HeldLock._make((decode_key(key), *fields, value and decode_key(value)))


def key_state(waiters: int, row: tuple[Any, ...] | None) -> KeyState:
    if row is None:
        return KeyState(False, waiters, None, None, None, None, None, None, 0, None)
    fields = _held_lock(row)._asdict()
    del fields["key"]
    return KeyState(held=True, **fields)


def holders(total: int, rows: list[tuple[Any, ...]]) -> Holders:
    return Holders(total, [_held_lock(row) for row in rows])


def leader(row: tuple[Any, ...] | None) -> Leader | None:
    return None if row is None else Leader(decode_key(row[0]), *row[1:])


def waiters(total: int, rows: list[tuple[Any, ...]]) -> Waiters:
    return Waiters(total, [Waiter(*row) for row in rows])


def lock_page(rows: list[tuple[Any, ...]], next_key: bytes | None) -> LockPage:
    locks = [_held_lock(row) for row in rows]
    return LockPage(locks, None if next_key is None else decode_key(next_key))
