"""Starts and ends the span of an acquire. `fairlock.opentelemetry` implements the protocols."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ._convert import Keys
    from ._native import Call, Lock
    from ._options import Options


class Span(Protocol):
    """The span of one acquire."""

    def end(self, result: Lock | BaseException | None) -> None:
        """End the span, unless it has ended."""


class Instrumentation(Protocol):
    """Traces and measures acquires.

    A span's exceptions reach the caller, because a signal handler may have raised them.
    """

    def start_span(self, keys: Keys, options: Options) -> Span: ...

    def measure(self, event: str, seconds: float, outcome: str) -> None:
        """Receive an `acquire` or `release` record."""


# `fairlock.opentelemetry` sets this.
current: Instrumentation | None = None


def acquire[L: Lock | None](
    run: Callable[[Call[L]], L], call: Call[L], keys: Keys, options: Options
) -> L:
    """Return `run(call)`, where `call` acquires `keys`. A campaign gets no span."""
    instrumentation = current
    if instrumentation is None or options.is_campaign:
        return run(call)

    span = instrumentation.start_span(keys, options)
    handle = None
    try:
        handle = run(call)
        span.end(handle)
        return handle
    except BaseException as error:
        _fail(span, handle, error)
        raise


def acquire_async[L: Lock | None](
    run: Callable[[Call[L]], Awaitable[L]], call: Call[L], keys: Keys, options: Options
) -> Awaitable[L]:
    """Like `acquire`. This is not a coroutine, so that an untraced call does not pay for one."""
    instrumentation = current
    if instrumentation is None or options.is_campaign:
        return run(call)
    return _trace_async(instrumentation, run, call, keys, options)


async def _trace_async[L: Lock | None](
    instrumentation: Instrumentation,
    run: Callable[[Call[L]], Awaitable[L]],
    call: Call[L],
    keys: Keys,
    options: Options,
) -> L:
    span = instrumentation.start_span(keys, options)
    handle = None
    try:
        handle = await run(call)
        span.end(handle)
        return handle
    except BaseException as error:
        _fail(span, handle, error)
        raise


def _fail(span: Span, handle: Lock | None, error: BaseException) -> None:
    """End the span of an acquire that raises `error`."""
    # There is a lock if the exception came after the grant, for example from `span.end`. The caller
    # never receives that lock, but the traceback keeps it alive, so undo the grant.
    if handle is not None:
        handle.discard()
    span.end(error)
