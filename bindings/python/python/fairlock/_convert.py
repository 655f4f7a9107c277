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
from dataclasses import fields
from datetime import timedelta
from typing import Any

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

# One key, or a lock set.
Keys = bytes | list[bytes]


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


def key_set(keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise _type_error("keys", "a list of keys", keys)
    return [encode(key) for key in keys]


def scope_keys(keys: Any, convert: Callable[[Any], Keys]) -> Keys | Callable[..., Keys]:
    if callable(keys):
        # Unlike a closure, this can be pickled.
        return functools.partial(_call_for_keys, keys, convert)
    return convert(keys)


def _call_for_keys(
    function: Callable[..., Any], convert: Callable[[Any], Keys], /, *args: Any, **kwargs: Any
) -> Keys:
    return convert(function(*args, **kwargs))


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
        hint = "; use deadline= for a computed wait" if name == "wait" and number < 0 else ""
        raise ValueError(f"{name} {problem}, got {value}{hint}")
    # A tiny wait must not be rounded to zero, which means no limit.
    return 1e-9 if 0 < number < 1e-9 else number


def optional_seconds(value: Duration | None, name: str) -> float | None:
    return None if value is None else seconds(value, name)


def time_limit(value: Duration | None, name: str) -> float | None:
    return None if value is None or value == math.inf else seconds(value, name)


def wait(value: Duration, name: str) -> float:
    if isinstance(value, bool):
        raise TypeError(f"wait must be a duration, got {value}; did you mean blocking={value}?")
    return time_limit(value, name) or 0


def deadline(value: float, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _type_error(name, "a time.monotonic() value", value)
    if not (-math.inf <= value < 2.0**63 or value == math.inf):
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
    return _positive_int(value, "token", 2**63 - 1)


def limit(value: int) -> int:
    return _positive_int(value, "limit", 100_000)


def permits(value: int, name: str = "limit") -> int:
    return _positive_int(value, name, 2**32 - 1)


def addresses(value: str | Sequence[str], name: str) -> list[str]:
    if isinstance(value, str):
        return [value]
    if isinstance(value, bytes) or not isinstance(value, Sequence):
        raise _type_error(name, "a 'host:port' string or a list of them", value)
    for address in value:
        if not isinstance(address, str):
            raise _type_error(f"each item of {name}", "a 'host:port' string", address)
    return list(value)


def page_options(
    prefix: Key | None, after: str | None, rows: int
) -> tuple[bytes, bytes | None, int]:
    return (
        b"" if prefix is None else encode(prefix, "prefix"),
        None if after is None else _parse_cursor(after),
        limit(rows),
    )


def _parse_cursor(after: str) -> bytes | None:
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
    return ", ".join(repr(decode(key)) for key in (keys if isinstance(keys, list) else [keys]))


def held_lock(row: tuple[Any, ...]) -> HeldLock:
    key, grant, client, *mode, value = row
    text = None if value is None else to_text(value)
    return HeldLock(*(to_text(key), *grant, *client, *mode, text))


def status(row: tuple[Any, ...]) -> Status:
    return Status(*(*row[:-1], *row[-1]))


def key_state(waiters: int, row: tuple[Any, ...] | None) -> KeyState:
    if row is None:
        return KeyState(held=False, waiters=waiters)
    lock = held_lock(row)
    return KeyState(True, *(getattr(lock, field.name) for field in fields(KeyState)[1:]))


def holders(count: int, rows: list[tuple[Any, ...]]) -> Holders:
    return Holders(count, [held_lock(row) for row in rows])


def leader(row: tuple[Any, ...] | None) -> Leader | None:
    return None if row is None else Leader(to_text(row[0]), *row[1:])


def waiters(count: int, rows: list[tuple[Any, ...]]) -> Waiters:
    return Waiters(count, [Waiter(*row) for row in rows])


def lock_page(rows: list[tuple[Any, ...]], next_key: bytes | None) -> LockPage:
    # A key need not be text, but the cursor must survive JSON and URLs.
    cursor = None if next_key is None else next_key.hex()
    return LockPage([held_lock(row) for row in rows], cursor)
