"""`fairlock.opentelemetry` with the real SDK. tests/recipes adds a web framework."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from textwrap import dedent
from typing import Any, NamedTuple
from unittest import mock

import pytest

pytest.importorskip("opentelemetry.sdk", reason="needs requirements-slow.txt")

from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import fairlock
from conftest import TIMEOUT, run, until
from fairlock.opentelemetry import instrument, uninstrument

pytestmark = pytest.mark.slow


class Sdk:
    """An OpenTelemetry SDK that keeps its spans and metrics in memory."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.reader = InMemoryMetricReader()
        self.tracers = TracerProvider(shutdown_on_exit=False)
        self.tracers.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.meters = MeterProvider([self.reader], shutdown_on_exit=False)

    def instrument(self) -> None:
        instrument(tracer_provider=self.tracers, meter_provider=self.meters)

    def spans(self) -> list[Any]:
        return [s for s in self.exporter.get_finished_spans() if s.name == "fairlock.acquire"]

    def attributes(self, name: str) -> list[object]:
        return [span.attributes.get(f"fairlock.{name}") for span in self.spans()]

    def metrics(self) -> dict[str, Any]:
        data = self.reader.get_metrics_data()
        if data is None:
            return {}
        return {m.name: m for m in data.resource_metrics[0].scope_metrics[0].metrics}

    def counts(self, name: str) -> dict[str, int]:
        """Return the number of measurements in a histogram, by outcome."""
        metric = self.metrics().get(name)
        points = metric.data.data_points if metric else []
        return {point.attributes["outcome"]: point.count for point in points}


@pytest.fixture
def sdk(client: fairlock.Client, caplog: pytest.LogCaptureFixture) -> Iterator[Sdk]:
    """Instrument `client` after its creation."""
    sdk = Sdk()
    sdk.instrument()
    yield sdk
    uninstrument()

    # The next test must not receive the remaining records. They are forwarded in order, so log one
    # more and wait for it.
    with caplog.at_level(logging.DEBUG, "fairlock"):
        with fairlock.Client(client._core.servers) as last, last.lock("last"):
            pass
        until(lambda: any("release" in m and "last" in m for m in caplog.messages))


def test_each_blocking_acquire_creates_one_span(sdk: Sdk, address: str) -> None:
    with (
        fairlock.Client(address, namespace="app:") as client,
        sdk.tracers.get_tracer("app").start_as_current_span("request") as request,
    ):
        locks: list[Any] = [
            client.acquire("a"),
            client.try_acquire("b", shared=True),
            client.acquire_all(["d", "c"]),
            client.try_acquire_all([b"f", b"e\xff"]),
        ]

        with client.semaphore("g", limit=2) as permit, client.lock_all(["i", "h"]) as lock_set:
            locks += [permit, lock_set]
            assert len(sdk.spans()) == len(locks)  # A span ends at the grant.
            assert trace.get_current_span() is request
            # Reentries and campaigns create no span.
            with client.lock_all(["h", "i"], reentrant=True), client.election("x").campaign("me"):
                pass

        decorated = client.lock("j")(fairlock.current_lock)
        locks.append(decorated())

        # An attach creates no span either.
        client.attach("a", locks[0].detach()).release()
        for lock in locks:
            lock.release()

    check_spans(sdk, locks, request)


def test_each_asyncio_acquire_creates_one_span(sdk: Sdk, address: str) -> None:
    async def current_lock() -> Any:
        return fairlock.current_lock()

    async def main(client: fairlock.AsyncClient) -> list[Any]:
        locks: list[Any] = [
            await client.acquire("a"),
            await client.try_acquire("b", shared=True),
            await client.acquire_all(["d", "c"]),
            await client.try_acquire_all([b"f", b"e\xff"]),
        ]

        async with (
            client.semaphore("g", limit=2) as permit,
            client.lock_all(["i", "h"]) as lock_set,
        ):
            locks += [permit, lock_set]
            assert len(sdk.spans()) == len(locks)  # A span ends at the grant.
            assert trace.get_current_span() is request
            # Reentries and campaigns create no span.
            async with client.lock_all(["h", "i"], reentrant=True):
                async with client.election("x").campaign("me"):
                    pass

        decorated = client.lock("j")(current_lock)
        locks.append(await decorated())

        # An attach creates no span either.
        attached = await client.attach("a", locks[0].detach())
        await attached.release()
        for lock in locks:
            await lock.release()
        await client.close()
        return locks

    with sdk.tracers.get_tracer("app").start_as_current_span("request") as request:
        locks = asyncio.run(main(fairlock.AsyncClient(address, namespace="app:")))
    check_spans(sdk, locks, request)


def check_spans(sdk: Sdk, locks: list[Any], request: trace.Span) -> None:
    """Check that each lock of the two tests above has one span, which is a child of `request`."""
    # A span has the smallest key of a set, as text and without the namespace.
    modes_by_key = {
        "a": "exclusive",
        "b": "shared",
        "c": "exclusive",
        "e\ufffd": "exclusive",
        "g": "permit",
        "h": "exclusive",
        "j": "exclusive",
    }

    for span, key, lock in zip(sdk.spans(), modes_by_key, locks, strict=True):
        assert dict(span.attributes) == {
            "fairlock.key": key,
            "fairlock.mode": modes_by_key[key],
            "fairlock.outcome": "granted",
            "fairlock.token": str(lock.token_for(lock.key_bytes)),
        }
        assert (span.parent, span.kind) == (request.get_span_context(), trace.SpanKind.INTERNAL)
        assert span.status.is_unset


def interrupt(client: fairlock.Client, error: BaseException) -> None:
    """Wait for "key" until a signal handler raises `error`."""
    previous = signal.signal(signal.SIGUSR1, mock.Mock(side_effect=error))
    try:
        when_waiting(client, lambda: signal.raise_signal(signal.SIGUSR1))
    except type(error):
        pass
    finally:
        signal.signal(signal.SIGUSR1, previous)


def when_waiting(client: fairlock.Client, action: Callable[[], object]) -> None:
    """Acquire "key", and run `action` on another thread once the call is queued."""
    with ThreadPoolExecutor(1) as pool:
        # The pool has one thread, so it runs these in order.
        pool.submit(until, lambda: client.inspect("key").waiters)
        pool.submit(action)
        client.acquire("key")


def cancel_task(client: fairlock.Client) -> None:
    @client.lock("key")
    async def locked() -> None: ...

    async def main() -> None:
        task = asyncio.create_task(locked())
        await asyncio.to_thread(until, lambda: client.inspect("key").waiters)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(main())


def unreachable(_: object) -> None:
    with fairlock.Client("127.0.0.1:1", retry_for=0) as client:
        client.acquire("key")


class Case(NamedTuple):
    outcome: str
    acquire: Callable[[fairlock.Client], object]


# Long enough to reach the server on a busy machine, so that the timeout can name the holder.
WAIT = 0.5

# The expected outcome of each way to fail while another client holds "key".
CASES = {
    "try": Case("not_acquired", lambda client: client.try_acquire("key")),
    "non-blocking": Case("not_acquired", lambda client: client.acquire("key", blocking=False)),
    "past deadline": Case(
        "not_acquired", lambda client: client.acquire("key", deadline=time.monotonic() - 1)
    ),
    "deadline": Case(
        "timeout", lambda client: client.acquire("key", deadline=time.monotonic() + WAIT)
    ),
    "set": Case("timeout", lambda client: client.acquire_all(["a", "key"], wait=WAIT)),
    "ctrl+c": Case("cancelled", lambda client: interrupt(client, KeyboardInterrupt())),
    "time limit": Case("cancelled", lambda client: interrupt(client, TimeoutError())),
    "task": Case("cancelled", cancel_task),
    "close": Case("cancelled", lambda client: when_waiting(client, client.close)),
    "conflict": Case("failed", lambda client: client.acquire("key", limit=2)),
    "outage": Case("failed", unreachable),
}


@pytest.mark.parametrize("case", CASES)
def test_span_and_histogram_agree(
    other: fairlock.Client, client: fairlock.Client, sdk: Sdk, case: str
) -> None:
    outcome, acquire = CASES[case]

    # The holder's own acquire must not be recorded.
    uninstrument()
    with other.lock("key"):
        sdk.instrument()
        with suppress(fairlock.Error):
            acquire(client)
        until(lambda: other.inspect("key").waiters == 0)
    assert not other.locked("key")

    [span] = sdk.spans()
    assert sdk.attributes("outcome") == [outcome]
    assert sdk.attributes("key") == ["key"]
    assert sdk.attributes("token") == [None]
    assert sdk.attributes("holder") == ["other client" if outcome == "timeout" else None]
    assert span.status.is_ok == (outcome not in ("timeout", "failed"))

    until(lambda: sdk.counts("fairlock.client.wait"))
    assert sdk.counts("fairlock.client.wait") == {outcome: 1}


@pytest.mark.parametrize("level", [logging.INFO, logging.DEBUG])
def test_histograms_do_not_change_the_log(
    sdk: Sdk, client: fairlock.Client, caplog: pytest.LogCaptureFixture, level: int
) -> None:
    caplog.set_level(level)
    caplog.handler.setLevel(logging.NOTSET)
    sdk.instrument()  # A second call counts nothing twice.

    hold_seconds = 0.05
    with client.lock("measured"):
        time.sleep(hold_seconds)

    # Locks that earlier tests left held may expire meanwhile, and their clients still log.
    until(lambda: sdk.counts("fairlock.client.hold").get("released") == 1)
    assert sdk.counts("fairlock.client.wait") == {"granted": 1}
    assert len(sdk.spans()) == 1

    hold = sdk.metrics()["fairlock.client.hold"]
    [point] = [p for p in hold.data.data_points if p.attributes == {"outcome": "released"}]
    assert hold.unit == "s"
    # The upper bound is generous, but a sum in milliseconds would be at least 50.
    assert hold_seconds <= point.sum < 30
    assert point.explicit_bounds[:2] == (0.001, 0.005)  # Our own buckets, not the SDK's.

    # The records behind the measurements reach the log only at the debug level. Other loggers, such
    # as the SDK's, must stay silent.
    def events() -> list[str]:
        return [
            getattr(record, "fairlock_event", record.name)
            for record in caplog.records
            if record.name != "fairlock" or vars(record)["fairlock_key"] == "measured"
        ]

    expected = ["acquire", "release"] if level == logging.DEBUG else []
    until(lambda: events() == expected)


def test_uninstrument_lets_open_spans_end_but_starts_no_more(
    sdk: Sdk, client: fairlock.Client
) -> None:
    held = client.acquire("key")

    def finish() -> None:
        uninstrument()
        uninstrument()  # Idempotent.
        held.release()

    when_waiting(client, finish)
    with client.lock("untraced"):
        # These are the spans of the holder and of the waiter.
        assert sdk.attributes("key") == ["key", "key"]


def use_lock(client: fairlock.Client, is_async: bool) -> object:
    """Run a decorated function that returns True."""

    @client.lock("key")
    def function() -> bool:
        return True

    @client.lock("key")
    async def async_function() -> bool:
        return True

    return asyncio.run(async_function()) if is_async else function()


def check_acquire_raises(
    error: type[BaseException], client: fairlock.Client, is_async: bool
) -> None:
    """Check that `use_lock` raises `error`, and leaves the key free."""
    with pytest.raises(error) as _traceback:  # Keeps the frames, and their lock, alive.
        use_lock(client, is_async)

    # Much shorter than the lease, whose expiry would also free the key.
    until(lambda: not client.locked("key"), timeout=5)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_interrupt_in_a_processor_reaches_the_caller_and_leaks_no_lock(
    sdk: Sdk, client: fairlock.Client, is_async: bool, method: str
) -> None:
    processor = SpanProcessor()
    sdk.tracers.add_span_processor(processor)
    with mock.patch.object(processor, method, side_effect=KeyboardInterrupt):
        check_acquire_raises(KeyboardInterrupt, client, is_async)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("method", ["start", "end"])
@pytest.mark.usefixtures("sdk")
def test_exception_in_a_span_reaches_the_caller_and_leaks_no_lock(
    client: fairlock.Client, is_async: bool, method: str
) -> None:
    # A signal handler can raise there, as Celery's soft time limit does.
    with mock.patch.object(Span, method, side_effect=RuntimeError):
        check_acquire_raises(RuntimeError, client, is_async)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_failing_processor_is_harmless(
    sdk: Sdk, client: fairlock.Client, is_async: bool, method: str
) -> None:
    processor = SpanProcessor()
    sdk.tracers.add_span_processor(processor)
    with mock.patch.object(processor, method, side_effect=RuntimeError) as hook:
        assert use_lock(client, is_async)
    assert hook.called
    assert not client.locked("key")


@pytest.mark.parametrize("is_async", [False, True])
def test_failing_exporter_is_harmless(sdk: Sdk, client: fairlock.Client, is_async: bool) -> None:
    with mock.patch.object(sdk.exporter, "export", side_effect=RuntimeError) as export:
        assert use_lock(client, is_async)
    assert export.called
    assert not client.locked("key")


def test_failing_meter_loses_no_log_record(
    sdk: Sdk, client: fairlock.Client, caplog: pytest.LogCaptureFixture
) -> None:
    meters = mock.Mock()
    meters.get_meter().create_histogram().record.side_effect = RuntimeError
    instrument(meter_provider=meters)
    caplog.set_level(logging.DEBUG, "fairlock")

    with pytest.raises(fairlock.LockLost), client.lock("key"):
        client.force_release("key")
    until(lambda: "lock lost" in caplog.text and "cannot record the telemetry" in caplog.text)

    # Even the record whose own measurement failed is logged.
    until(lambda: any(vars(r).get("fairlock_event") == "acquire" for r in caplog.records))


PATCH_GEVENT = """
import gevent.monkey

gevent.monkey.patch_all()
"""

IGNORE_FORK_WARNING = """
import warnings

warnings.simplefilter("ignore", DeprecationWarning)
"""

# Instruments a client before any SDK exists. After `start_sdk()`, each span prints its outcome and
# the id of its parent.
SETUP = f"""
import os, threading, time
import fairlock.opentelemetry
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

TIMEOUT = {TIMEOUT}

client = fairlock.Client()
fairlock.opentelemetry.instrument()

def show_span(span):
    outcome = span.attributes["fairlock.outcome"]
    parent_id = span.parent.span_id if span.parent else None
    return f"{{outcome}} in {{parent_id}}\\n"

reader = InMemoryMetricReader()

def holds():
    '''Return the first data point of the histogram of hold times, if it has one.'''
    data = reader.get_metrics_data()
    if data is None:
        return None
    for metric in data.resource_metrics[0].scope_metrics[0].metrics:
        if metric.name == "fairlock.client.hold":
            return metric.data.data_points[0]
    return None

def wait_for_holds(count):
    while True:
        point = holds()
        if point is not None and point.count == count:
            return
        time.sleep(0.005)

def start_sdk():
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(formatter=show_span)))
    trace.set_tracer_provider(tracers)
    metrics.set_meter_provider(MeterProvider([reader]))
"""


def output_of(script: str, address: str) -> list[str]:
    result = run(script, address, strict=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()


def test_sdk_can_start_later(address: str) -> None:
    script = """
        start_sdk()
        with client.lock("key"):
            pass

        wait_for_holds(1)
        print(holds().explicit_bounds[0])  # The first of our own bucket boundaries.
    """
    assert output_of(SETUP + dedent(script), address) == ["granted in None", "0.001"]


@pytest.mark.parametrize(("disabled", "spans"), [("", 1), ("fairlock", 0)])
def test_launcher_finds_the_entry_point(address: str, disabled: str, spans: int) -> None:
    launcher = Path(sys.executable).with_name("opentelemetry-instrument")
    script = "import fairlock; fairlock.Client().acquire('key').release()"
    environment = {
        "FAIRLOCK_SERVERS": address,
        "OTEL_LOGS_EXPORTER": "none",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": disabled,
        "OTEL_TRACES_EXPORTER": "console",
    }

    command = [str(launcher), sys.executable, "-c", script]
    output = subprocess.check_output(command, env={**os.environ, **environment}, text=True)
    assert output.count('"fairlock.acquire"') == spans


def test_greenlets_have_their_own_parents(address: str) -> None:
    script = """
        start_sdk()

        def request(span_id, timeout):
            sampled = trace.TraceFlags(trace.TraceFlags.SAMPLED)
            context = trace.SpanContext(
                trace_id=1, span_id=span_id, is_remote=False, trace_flags=sampled
            )
            with trace.use_span(trace.NonRecordingSpan(context)), gevent.Timeout(timeout, False):
                client.acquire("key").release()

        with client.lock("key"):
            impatient = gevent.spawn(request, span_id=1, timeout=0.2)
            patient = gevent.spawn(request, span_id=2, timeout=None)
            impatient.join()
        patient.join()
        wait_for_holds(2)  # Those of the main greenlet and the patient one.
    """
    lines = output_of(PATCH_GEVENT + SETUP + dedent(script), address)

    # The main greenlet has no parent span, greenlet 1 times out, and greenlet 2 is granted.
    assert lines == ["granted in None", "cancelled in 1", "granted in 2"]


def test_fork_waits_for_a_measurement(address: str) -> None:
    """The fork must wait for the measurement, or the child would inherit the locked mutex."""
    script = """
        from unittest import mock

        mutex = threading.Lock()  # The SDK has such a mutex.
        entered = threading.Event()

        def record(*_):
            with mutex:
                entered.set()
                time.sleep(0.3)  # A fork waits for up to 1 s.

        meters = mock.Mock()
        meters.get_meter().create_histogram().record = record
        fairlock.opentelemetry.instrument(meter_provider=meters)
        lock = client.acquire("parent")
        entered.wait()

        if os.fork() == 0:
            entered = threading.Event()  # The inherited event is already set.
            with client.lock("child"):
                print(entered.wait(TIMEOUT))
        else:
            os.wait()
            lock.release()
    """
    assert output_of(IGNORE_FORK_WARNING + SETUP + dedent(script), address) == ["True"]


def test_blocked_histogram_stops_neither_a_fork_nor_the_exit(address: str) -> None:
    script = """
        from unittest import mock

        entered = threading.Event()

        def record(*_):
            entered.set()
            threading.Event().wait()

        meters = mock.Mock()
        meters.get_meter().create_histogram().record = record
        fairlock.opentelemetry.instrument(meter_provider=meters)
        lock = client.acquire("parent")
        entered.wait()

        if os.fork() == 0:
            os._exit(0)
        _, status = os.wait()
        print(status)
        lock.release()
    """
    assert output_of(IGNORE_FORK_WARNING + SETUP + dedent(script), address) == ["0"]


def test_acquire_by_an_exporter_is_not_traced(sdk: Sdk, client: fairlock.Client) -> None:
    """Its span would cause another export, and so on without end."""

    class LockingExporter(InMemorySpanExporter):
        def export(self, spans: Any) -> Any:
            with client.lock("exporter", blocking=False):
                return super().export(spans)

    sdk.tracers.add_span_processor(SimpleSpanProcessor(LockingExporter()))
    with client.lock("job"):
        pass
    assert sdk.attributes("key") == ["job"]


def test_private_suppression_key_is_optional(
    sdk: Sdk, client: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tracing must still work if a later OpenTelemetry removes this private name."""
    monkeypatch.delattr("opentelemetry.context._SUPPRESS_INSTRUMENTATION_KEY")
    with client.lock("job"):
        assert sdk.attributes("key") == ["job"]


def test_package_does_not_import_opentelemetry() -> None:
    script = """
        import sys, fairlock

        fairlock.AsyncClient  # Loads the lazily imported modules too.
        print("opentelemetry" in sys.modules)
    """
    assert output_of(script, "") == ["False"]
