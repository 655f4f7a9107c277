"""The daemon thread that runs the `on_lost` callbacks of all blocking clients."""

import sys
import threading
from contextlib import suppress

from . import _native
from ._dispatcher import WAKEUP_READ_SIZE, Dispatcher

# Keyed by fork generation: a child inherits no threads, and may inherit a locked mutex.
_mutexes: dict[int, threading.Lock] = {}
_dispatchers: dict[int, Dispatcher] = {}


def get_dispatcher() -> Dispatcher:
    """Return the thread's dispatcher, starting the thread on first use."""
    generation = _native.fork_generation()
    if generation not in _dispatchers:
        with _mutexes.setdefault(generation, threading.Lock()):
            if generation not in _dispatchers:
                _dispatchers[generation] = _start()
    return _dispatchers[generation]


def _start() -> Dispatcher:
    dispatcher = Dispatcher()
    dispatcher.wakeup_rx.setblocking(True)  # Overrides socket.setdefaulttimeout().
    threading.Thread(target=_run, args=(dispatcher,), name="fairlock-on-lost", daemon=True).start()
    return dispatcher


def _run(dispatcher: Dispatcher) -> None:
    while not dispatcher.queue.inherited:
        if not dispatcher.collect():
            dispatcher.wakeup_rx.recv(WAKEUP_READ_SIZE)
        try:
            dispatcher.dispatch()
        except BaseException:
            _report_exception()


def _report_exception() -> None:
    # Other locks depend on this thread, so it must survive even a failing hook.
    with suppress(BaseException):
        args = threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread()))
        threading.excepthook(args)
