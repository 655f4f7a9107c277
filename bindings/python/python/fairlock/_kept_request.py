"""Stops an acquire from waiting for, or behind, the keys that its own transaction has kept."""

import math
import time
from contextlib import suppress
from dataclasses import replace
from typing import cast

from . import _atomic, _convert, _django_hooks, _green, _kept, _native
from ._base import BaseClient, BaseLock
from ._errors import ConnectionFailed, Error, Refused, WaitTimeout
from ._options import Options, should_log
from ._scope import BaseLockScope, TaskRef

# The seconds for which a request waits before its transaction gives up its kept keys. Most waits
# are for a brief holder, and only a long one suggests a deadlock.
DEADLOCK_TIMEOUT = 0.5


class Request:
    """One acquire. It is needed only while `_kept.locks` is not empty."""

    def __init__(
        self, client: BaseClient, keys: _convert.Keys, options: Options, *, is_try: bool = False
    ) -> None:
        self._client = client
        self._keys = keys
        self._key_set = set(keys) if isinstance(keys, list) else {keys}
        self._options = options
        self._waits = not is_try and options.time_left() != 0
        self._deadline = _deadline(options) if self._waits else -math.inf
        self._transactions = _django_hooks.own_transactions()

    def lock_to_take_over[L: BaseLock](self, lock_type: type[L]) -> L | None:
        """Return the kept lock that a scope can use instead of making this request, if any."""
        for lock in self._locks_with_same_key():
            if not isinstance(lock, lock_type) or lock._core is not self._client._core:
                continue
            has_same_keys = self._key_set == set(lock._handle.keys)
            if has_same_keys and lock.held and self._can_share(lock._options):
                return lock
        return None

    def run[L: _native.Lock | None](self, call: _native.Call[L]) -> L:
        """Like `_green.run`, for the call that makes this request."""
        for release in self._give_up_same_keys():
            with suppress(Error):  # The client logs a failed release.
                _green.run(release)

        if self._keeps_other_keys():
            try:
                return cast(L, _green.run(self._first_attempt()))
            except Error as error:
                call = self._second_attempt(call, error)
        return _green.run(call)

    async def run_async[L: _native.Lock | None](self, call: _native.Call[L]) -> L:
        """Like `_event_loop.run`, for the call that makes this request."""
        from ._event_loop import run  # asyncio is slow to import.

        for release in self._give_up_same_keys():
            with suppress(Error):  # The client logs a failed release.
                await run(release)

        if self._keeps_other_keys():
            try:
                return cast(L, await run(self._first_attempt()))
            except Error as error:
                call = self._second_attempt(call, error)
        return await run(call)

    def _locks_with_same_key(self) -> set[BaseLock]:
        """Return the caller's kept locks, of any client, that have a key of this request."""
        core = self._client._core
        found = set()
        for transaction in self._transactions:
            for key in self._key_set:
                lock = transaction.by_key.get(core.namespace + key)
                if lock is None or lock not in _kept.locks:
                    continue
                # A common address counts as the same cluster.
                if lock._core is core or not set(core.servers).isdisjoint(lock._core.servers):
                    found.add(lock)
        return found

    def _can_share(self, kept: Options | None) -> bool:
        """Return whether a grant with the options `kept` is as good as a new one."""
        wanted = self._options
        if kept is None or wanted.limit is not None:
            return False
        if kept.release_after_disconnect != wanted.release_after_disconnect:
            return False
        return not (_describes_one_grant(kept) or _describes_one_grant(wanted))

    def _give_up_same_keys(self) -> list[_native.Call[bool]]:
        """Start releasing the locks that would exclude this request. Return calls to await that."""
        releases = []
        for lock in self._locks_with_same_key():
            if _kept.give_up(lock, "the transaction requested its key again"):
                releases.append(lock._handle.release())
        return releases

    def _keeps_other_keys(self) -> bool:
        return any(transaction.by_key for transaction in self._transactions)

    def _first_attempt(self) -> _native.Call[_native.Lock]:
        """Return this request as a call that waits briefly, and leaves time for a second one."""
        return self._attempt(min(DEADLOCK_TIMEOUT, self._time_left() / 2))

    def _second_attempt[L](self, call: _native.Call[L], error: Error) -> _native.Call[L]:
        """Return the call to run after the first attempt has failed, or raise its `error`."""
        time_left = self._time_left()
        if time_left == 0 and isinstance(error, ConnectionFailed):
            raise error

        self._give_up_other_keys(error)
        if not self._waits or time_left == math.inf:
            return call
        return cast("_native.Call[L]", self._attempt(time_left))

    def _time_left(self) -> float:
        return max(0, self._deadline - time.monotonic())

    def _attempt(self, time_left: float) -> _native.Call[_native.Lock]:
        client = self._client._handle
        options = replace(self._options, wait=None)
        if options.is_campaign:
            [key] = self._key_set
            return client.campaign(key, options, time_left, should_log())
        return client.acquire(self._keys, options, time_left, should_log())

    def _give_up_other_keys(self, error: Error) -> None:
        """Give up the kept keys if they could stall the request, or make it fail."""
        # The kept keys count towards the server's limits. And if two transactions each waited for
        # the other's kept key, they would deadlock.
        if isinstance(error, Refused) and error.code == "busy":
            reason = "the server had no room for another lock"
        elif self._waits and isinstance(error, WaitTimeout | ConnectionFailed):
            reason = f"the transaction had to wait for lock {_convert.describe(self._keys)}"
        else:
            return

        for transaction in self._transactions:
            for lock in transaction.locks.copy():
                _kept.give_up(lock, reason)


def take_over[L: BaseLock](scope: BaseLockScope, lock_type: type[L], task: TaskRef) -> L | None:
    """Begin a block of `scope` with a lock that the caller's transaction has kept, if it can."""
    if callable(scope._keys):
        return None
    request = Request(scope._client, scope._keys, scope._options)
    lock = request.lock_to_take_over(lock_type)
    if lock is None:
        return None

    # Begin the block first, so that the lock has an owner if a signal handler raises.
    block = lock._new_block(task, raise_on_lost=scope._options.raise_on_lost)
    try:
        scope._enter(block)
        if not scope._is_async:
            _atomic.begin_block(lock, scope._decorated)
        if _kept.locks.pop(lock, None) is not None:
            return lock
    except BaseException:
        scope._abort(block)
        raise

    # Another thread was faster.
    scope._abort(block)
    return None


def _deadline(options: Options) -> float:
    """Return when a request that starts now must stop waiting."""
    after_wait = time.monotonic() + (options.wait or math.inf)
    return after_wait if options.deadline is None else min(after_wait, options.deadline)


def _describes_one_grant(options: Options) -> bool:
    """Return whether an option counts from the grant, is published with it, or listens to it."""
    specific = (options.lease, options.min_hold, options.max_hold, options.value, options.on_lost)
    return options.keep_alive is False or any(option is not None for option in specific)
