"""Runs the `on_lost` callbacks of blocking clients, and passes log records to `logging`.

Both happen on one daemon thread per process, or in greenlets if `threading` is monkey-patched.
"""

import logging
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from . import _convert, _green, _native
from ._dispatcher import WAKEUP_READ_SIZE, Dispatcher

_logger = logging.getLogger("fairlock")
_FLUSH_TIMEOUT = 0.1


class _ThreadDispatcher(Dispatcher):
    def __init__(self) -> None:
        super().__init__()
        self.wakeup_rx.setblocking(True)  # Overrides socket.setdefaulttimeout().
        threading.Thread(target=self._run, name="fairlock-callbacks", daemon=True).start()

    def _run(self) -> None:
        while not self.queue.inherited:
            if not self.collect():
                self.wakeup_rx.recv(WAKEUP_READ_SIZE)
            try:
                self.dispatch()
            except BaseException:
                _report_exception()


def _report_exception() -> None:
    # Other locks depend on this thread, so it must survive even a failing hook.
    with suppress(BaseException):
        args = threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread()))
        threading.excepthook(args)


class _Runner:
    """Owns the dispatcher, which starts on first use."""

    def __init__(self, create: Callable[[], Dispatcher]) -> None:
        self._create = create
        self._dispatcher: Dispatcher | None = None
        self._starting = threading.RLock()
        self._logging = threading.Lock()

    def dispatcher(self) -> Dispatcher:
        if self._dispatcher is None:
            with self._starting:
                if self._dispatcher is None:
                    self._dispatcher = self._create()
                    self._watch_log()
        return self._dispatcher

    def _watch_log(self) -> None:
        dispatcher = self.dispatcher()
        _native.notify_log(dispatcher.queue, dispatcher.register_callback(self._on_log))

    def _on_log(self, _: object) -> None:
        # Monkey-patching replaces the runner, and the records wait for the new one.
        if self is _runner() and self._logging.acquire(blocking=False):
            try:
                _forward_log()
            finally:
                self._logging.release()
                self._watch_log()

    def stop_logging(self) -> None:
        # Never released: a daemon thread that writes to stderr during shutdown aborts the process.
        self._logging.acquire(timeout=_FLUSH_TIMEOUT)
        _forward_log()


def _forward_log() -> None:
    records, dropped = _native.drain_log()
    for level, message, event, key, server in records:
        extra = {
            "fairlock_event": event,
            "fairlock_key": key and _convert.decode_key(key),
            "fairlock_server": server,
        }
        _logger.log(level, message, extra=extra)
    if dropped:
        _logger.warning("log buffer overflowed, dropped %d records", dropped)


# A forked child inherits no threads and may inherit locked mutexes, so it gets its own runner.
_runners: dict[tuple[int, Any], _Runner] = {}
_started_generation: int | None = None


def _runner() -> _Runner:
    create = _green.patched_dispatcher() or _ThreadDispatcher
    key = (_native.fork_generation(), create)
    return _runners.get(key) or _runners.setdefault(key, _Runner(create))


def get_dispatcher() -> Dispatcher:
    """Return the dispatcher for callbacks. Raise an exception if it cannot start."""
    return _runner().dispatcher()


def start_logging() -> None:
    """Forward log records in this process. After a failure, they stay buffered."""
    global _started_generation
    generation = _native.fork_generation()
    # This runs for every lock. Only a fork or monkey-patching can replace the runner.
    if generation == _started_generation and "greenlet" not in sys.modules:
        return
    try:
        _runner().dispatcher()
        _started_generation = generation
    except (RuntimeError, OSError):  # Shutting down, or out of threads or descriptors.
        pass


def stop_logging() -> None:
    """Forward the remaining records. Called at exit."""
    _runner().stop_logging()
