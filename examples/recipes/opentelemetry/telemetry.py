"""Adds the wait for a lock, and the time that it is held, to the caller's OpenTelemetry trace."""

from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager

from opentelemetry import trace

tracer = trace.get_tracer("fairlock")


def span(name, key):
    return tracer.start_as_current_span(name, attributes={"fairlock.key": key})


@contextmanager
def traced_lock(client, key, **options):
    with ExitStack() as stack:
        with span("fairlock.wait", key):
            lock = stack.enter_context(client.lock(key, **options))
        with span("fairlock.hold", key), stack.pop_all():
            yield lock


@asynccontextmanager
async def traced_async_lock(client, key, **options):
    async with AsyncExitStack() as stack:
        with span("fairlock.wait", key):
            lock = await stack.enter_async_context(client.lock(key, **options))
        with span("fairlock.hold", key):
            async with stack.pop_all():
                yield lock
