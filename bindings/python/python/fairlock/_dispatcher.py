"""Routes results from a native completion queue to Python handlers.

A consumer waits until it has read from `wakeup_rx`, then calls `collect` and `dispatch`. Anything
that can wait on a socket can be a consumer: see `_event_loop`, `_green` and `_callbacks`.
"""

import _socket
import itertools
from collections import deque
from collections.abc import Callable
from typing import Any

from . import _native

WAKEUP_READ_SIZE = 64


class WakeupSocket(_socket.socket):
    """A socket that is unaffected by monkey-patching."""

    # The fork generation of the process that opened the socket.
    generation: int | None = None

    def __del__(self, fork_generation: Callable[[], int] = _native.fork_generation) -> None:
        # Event loops have no close hook, so garbage collection is the normal end of this socket.
        # Close it explicitly, which avoids a `ResourceWarning`.
        if self.generation == fork_generation():
            self.close()
        else:
            # A forked child may have closed the descriptor and reused its number, so leave it open.
            self.detach()


class Dispatcher:
    """A completion queue and the handlers that are waiting for its results."""

    def __init__(self, socket_type: Callable[..., Any] = WakeupSocket) -> None:
        self.queue, fileno = _native.CompletionQueue.open()
        self.wakeup_rx = socket_type(fileno=fileno)
        self.wakeup_rx.generation = _native.fork_generation()

        self._ids = itertools.count()
        self._handlers: dict[int, Any] = {}  # Functions, and the futures of an event loop.
        self._ready: deque[tuple[int, object]] = deque()

    def register(self, handler: Callable[[Any], None]) -> int:
        """Return a new completion id whose value or exception will be passed to `handler`."""
        completion_id = next(self._ids)
        self._handlers[completion_id] = handler
        return completion_id

    def register_callback(self, callback: Callable[[Any], None]) -> int:
        """Like `register`, for a handler that runs application code and so may block.

        The dispatchers of `_green` override this to run the handler in a new greenlet.
        """
        return self.register(callback)

    def ignore(self, completion_id: int) -> None:
        """Discard the result for `completion_id` when it arrives."""
        self._handlers.pop(completion_id, None)

    def read_wakeup(self) -> bool:
        """Read from `wakeup_rx`. Return false in a forked child, which must not touch it."""
        if self.queue.inherited:
            return False

        try:
            self.wakeup_rx.recv(WAKEUP_READ_SIZE)
        except BlockingIOError:
            pass
        return True

    def collect(self) -> int:
        """Drain the queue and return the number of results that are ready to dispatch."""
        self._ready.extend(self.queue.drain())
        return len(self._ready)

    def dispatch(self) -> None:
        """Run the handlers of the collected results. If one raises, call again to run the rest."""
        # A handler that forks also returns in the child, which must not run the parent's handlers.
        while self._ready and not self.queue.inherited:
            completion_id, result = self._ready.popleft()
            if handler := self._handlers.pop(completion_id, None):
                handler(result)
