"""Lets blocking calls yield to other greenlets under gevent and eventlet.

A call yields if its thread has a hub, the event loop of these libraries, and the caller is not the
hub itself. That is checked on every call, so the order of imports and monkey-patching does not
matter. Neither library is imported here unless the application has imported it.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from sys import modules
from typing import Any, cast

from . import _native
from ._dispatcher import Dispatcher

_GEVENT_READ = 1  # The event mask of a watcher that waits for a readable socket.


class HubDispatcher(Dispatcher, ABC):
    """Dispatches results on one hub."""

    # The timeout of each `wait()` on a future whose call has no timeout. `None` means no limit.
    wait_timeout: float | None = None

    def __init__(self) -> None:
        super().__init__()
        self.wakeup_rx.setblocking(False)
        self._watch()

    @classmethod
    def for_hub(cls, hub: Any) -> HubDispatcher:
        dispatcher: HubDispatcher | None = getattr(hub, "_fairlock_dispatcher", None)
        if dispatcher is None or dispatcher.queue.inherited:
            dispatcher = cls()
            hub._fairlock_dispatcher = dispatcher
        return dispatcher

    @abstractmethod
    def _watch(self) -> None:
        """Start watching `wakeup_rx` on the hub.

        The watcher runs `_run_batch` once, for results that are already queued. It then calls
        `_on_readable` on each wake-up, until that returns false or raises.
        """

    @abstractmethod
    def new_future(self) -> tuple[Any, int]:
        """Return an object with `ready()` and `wait(timeout)`, and the id that resolves it."""

    def _on_readable(self) -> bool:
        """Handle a wake-up, and return whether to keep watching."""
        try:
            if not self.read_wakeup():  # A forked child has inherited the hub and this watcher.
                return False
            self._run_batch()
        except BaseException:
            # A signal handler can raise between the read and the drain, and the queue sends no
            # further wake-up until it is drained. Start a new watcher, which drains it first.
            self._watch()
            raise
        return True

    def _run_batch(self) -> None:
        if not self.queue.inherited:
            self.collect()
            self.dispatch()


class _Gevent(HubDispatcher):
    # The socket's watcher does not keep the hub running, so a wait without a timer could raise
    # `LoopExit`. The length is arbitrary, because `run` waits again after each timeout.
    wait_timeout = 3600.0

    def _watch(self) -> None:
        loop = modules["gevent"].get_hub().loop
        # An unreferenced watcher does not keep `gevent.wait()` from returning.
        watcher = loop.io(self.wakeup_rx.fileno(), _GEVENT_READ, ref=False)

        def on_readable() -> None:
            if not self._on_readable():
                watcher.stop()

        watcher.start(on_readable)
        loop.run_callback(self._run_batch)

    def new_future(self) -> tuple[Any, int]:
        from gevent.event import AsyncResult  # type: ignore[import, unused-ignore]

        future: Any = AsyncResult()
        return future, self.register(future.set)

    def register_callback(self, callback: Callable[[Any], None]) -> int:
        return self.register(partial(modules["gevent"].spawn, callback))


class _Eventlet(HubDispatcher):
    def _watch(self) -> None:
        def watch() -> None:
            self._run_batch()
            watching = not self.queue.inherited
            while watching:
                modules["eventlet.hubs"].trampoline(self.wakeup_rx.fileno(), read=True)
                watching = self._on_readable()

        modules["eventlet"].spawn_n(watch)

    def new_future(self) -> tuple[Any, int]:
        future = modules["eventlet"].Event()
        return future, self.register(future.send)

    def register_callback(self, callback: Callable[[Any], None]) -> int:
        return self.register(partial(modules["eventlet"].spawn_n, callback))


def _lookup(module: str, name: str) -> Any:
    """Return `module.name` without importing the module.

    Return `None` if the module is not imported, or if another thread is still importing it.
    """
    return getattr(modules.get(module), name, None)


def current_greenlet() -> Any:
    """Return the running greenlet, or `None` in the main greenlet of a thread."""
    if "greenlet" not in modules:
        return None
    getcurrent = _lookup("greenlet", "getcurrent")
    if not getcurrent:
        return None

    current = getcurrent()
    return None if current.parent is None else current


def current_dispatcher() -> HubDispatcher | None:
    """Return the dispatcher of this thread's hub, or `None` if the caller cannot yield to one."""
    if "greenlet" not in modules:
        return None

    # Use private names, because the public `get_hub()` functions would create a hub. Code that runs
    # in the hub's own greenlet cannot yield to the hub.
    get_hub = _lookup("gevent._hub_local", "get_hub_if_exists")
    hub = get_hub() if get_hub else None
    if hub is not None:
        return None if current_greenlet() is hub else _Gevent.for_hub(hub)

    hub = getattr(_lookup("eventlet.hubs", "_threadlocal"), "hub", None)
    if hub is not None:
        return None if current_greenlet() is hub.greenlet else _Eventlet.for_hub(hub)
    return None


def _gevent_dispatcher() -> HubDispatcher:
    return _Gevent.for_hub(modules["gevent"].get_hub())


def _eventlet_dispatcher() -> HubDispatcher:
    return _Eventlet.for_hub(modules["eventlet.hubs"].get_hub())


def hub_dispatcher_getter() -> Callable[[], Dispatcher] | None:
    """If `threading` is monkey-patched, return a function that returns the hub's dispatcher."""
    if "greenlet" not in modules:
        return None

    is_patched = _lookup("gevent.monkey", "is_module_patched")
    if is_patched and is_patched("threading"):
        return _gevent_dispatcher

    is_patched = _lookup("eventlet.patcher", "is_monkey_patched")
    if is_patched and is_patched("thread"):
        return _eventlet_dispatcher
    return None


def original(module: str, name: str) -> Any:
    """Return `module.name`, which is in the standard library, as it was before monkey-patching."""
    if get_original := _lookup("gevent.monkey", "get_original"):
        return get_original(module, name)
    if get_module := _lookup("eventlet.patcher", "original"):
        return getattr(get_module(module), name)
    return getattr(modules[module], name)


def run[T](call: _native.Call[T], timeout: float | None = None) -> T:
    """Run `call`, blocking only the current greenlet or thread. An exception cancels the call.

    If `timeout` seconds elapse first, cancel the call and return `None`.
    """
    # The check saves a function call in programs without greenlets.
    dispatcher = current_dispatcher() if "greenlet" in modules else None
    if dispatcher is None:
        return call.block(timeout)

    future, completion_id = dispatcher.new_future()
    try:
        call.submit(dispatcher.queue, completion_id)

        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while not future.ready():
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                call.cancel()
                return cast(T, None)
            future.wait(dispatcher.wait_timeout if timeout is None else remaining)
        result: T | BaseException = future.wait()
    except BaseException:
        call.cancel()

        # The traceback keeps the future alive, and a lock in the future would stay held. Undo a
        # grant that has arrived, and keep a later grant out of the future.
        received = future.wait() if future.ready() else None
        if isinstance(received, _native.Lock):
            received.discard()
        else:
            dispatcher.ignore(completion_id)
        raise

    if isinstance(result, BaseException):
        raise result
    return result
