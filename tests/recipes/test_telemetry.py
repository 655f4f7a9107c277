"""The OpenTelemetry recipes for Python and Node.js, with the real SDKs."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import Request

import pytest
import uvicorn
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import fairlock
from harness import RECIPES, eventually, import_recipe, install_node_packages, urlopen

VISITS = 20
# Each visit increments a counter under the lock, and returns the new count.
ALL_COUNTS = list(range(1, VISITS + 1))


def visit_concurrently(sandbox, client, paths):
    """Let a request for each path wait for the key at the same time. Return the responses.

    Trace IDs start at 1, so `responses[i]` belongs to trace `i + 1`.
    """

    def visit(number, path):
        headers = {"traceparent": f"00-{number:032x}-{number:016x}-01"}
        url = sandbox.map_ports(f"http://127.0.0.1:7430{path}")
        with urlopen(Request(url, method="POST", headers=headers)) as response:
            return json.load(response)

    eventually(lambda: sandbox.connect(7430))
    with ThreadPoolExecutor(len(paths)) as pool, client.lock("visits:home"):
        responses = pool.map(visit, range(1, len(paths) + 1), paths)
        eventually(lambda: client.inspect("visits:home").waiters == len(paths))
    return list(responses)


def test_python_requests_have_their_own_spans(sandbox, client, monkeypatch):
    telemetry = import_recipe("telemetry", sandbox, monkeypatch)
    sandbox.cleanup.callback(fairlock.opentelemetry.uninstrument)

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    paths = ["/blocking/home", "/async/home"] * (VISITS // 2)
    server = uvicorn.Server(
        uvicorn.Config(telemetry.app, port=sandbox.ports[7430], log_config=None)
    )
    with telemetry.client, ThreadPoolExecutor(1) as pool:
        pool.submit(server.run)
        try:
            counts = visit_concurrently(sandbox, client, paths)
        finally:
            server.should_exit = True
    assert sorted(counts) == ALL_COUNTS

    # Each wait is a child of its request's span. Only the test's own acquire has no parent.
    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
    waits = [span for span in spans.values() if span.name == "fairlock.acquire" and span.parent]
    assert all(
        spans[wait.parent.span_id].context.trace_id == wait.context.trace_id for wait in waits
    )

    # Tokens increase with each grant, so they identify the request that each span belongs to.
    waits.sort(key=lambda wait: int(wait.attributes["fairlock.token"]))
    assert [counts[wait.context.trace_id - 1] for wait in waits] == ALL_COUNTS

    # All the waits overlapped.
    assert max(wait.start_time for wait in waits) < min(wait.end_time for wait in waits)


def check_node_spans(spans, counts, holder):
    """`counts` are the responses to the visits, and `holder` is the name of the test's client."""
    acquires = [span for span in spans if span["name"] == "fairlock.acquire"]
    # The application's three failed acquires follow the visits.
    *waits, tried, timeout, aborted = acquires

    # Each wait is a child of its request's span, and the tokens follow the order of the visits.
    requests = {span["trace"]: span["id"] for span in spans if span["name"] == "request"}
    assert all(wait["parent"] == requests[wait["trace"]] for wait in waits)
    waits.sort(key=lambda wait: int(wait["attributes"]["fairlock.token"]))
    assert [counts[int(wait["trace"], 16) - 1] for wait in waits] == ALL_COUNTS

    def summary(span):
        return {name.removeprefix("fairlock."): value for name, value in span["attributes"].items()}

    held = {"key": "held", "mode": "exclusive"}
    assert summary(tried) == held | {"outcome": "not_acquired"}
    assert summary(timeout) == held | {"outcome": "timeout", "holder": holder}
    assert summary(aborted) == held | {"outcome": "cancelled"}

    # Only the timeout counts as an error.
    assert timeout["isError"] is True
    for span in waits[0], tried, aborted:
        assert span["isError"] is False


def check_node_metrics(data_points):
    points = {(p["name"], p["attributes"]["outcome"]): p for p in data_points}
    assert {name: point["count"] for name, point in points.items()} == {
        ("fairlock.client.wait", "granted"): VISITS,
        ("fairlock.client.wait", "not_acquired"): 1,
        ("fairlock.client.wait", "timeout"): 1,
        ("fairlock.client.wait", "cancelled"): 1,
        ("fairlock.client.hold", "released"): VISITS,
    }

    # The values and the buckets must be in seconds. A visit holds the lock for about 10 ms, and the
    # first of the `BUCKETS` in opentelemetry.js ends at 1 ms.
    hold = points["fairlock.client.hold", "released"]
    assert 0.005 < hold["min"] < 1
    assert hold["buckets"]["boundaries"][0] == 0.001


@pytest.mark.parametrize("failing", ["nothing", "onStart", "onEnd", "record"])
def test_node_requests_have_their_own_spans_and_survive_sdk_errors(sandbox, client, failing):
    install_node_packages(sandbox)
    shutil.copy(RECIPES / "opentelemetry/telemetry.mjs", sandbox.home)
    app = shutil.copy(Path(__file__).with_name("traced_app.mjs"), sandbox.home)
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    process = sandbox.spawn("node", app, str(sandbox.ports[7430]), failing, **pipes)

    counts = visit_concurrently(sandbox, client, ["/home"] * VISITS)
    assert sorted(counts) == ALL_COUNTS

    # Closing its input makes the application fail to acquire `held` three times, and report.
    with client.lock("held"):
        output, errors = process.communicate()
        holder = client.holders("held").first[0].name
    assert errors == ""
    assert process.returncode == 0
    assert not client.locked("visits:home")

    # A failure of the SDK is logged, and has not affected any request.
    report = json.loads(output)
    assert (report["errors"] > 0) == (failing != "nothing")
    if failing == "nothing":
        check_node_spans(report["spans"], counts, holder)
        check_node_metrics(report["points"])


def test_node_instrumentation_starts_and_stops(sandbox, client):
    install_node_packages(sandbox)
    program = shutil.copy(Path(__file__).with_name("instrument.mjs"), sandbox.home)
    assert sandbox.spawn("node", program).wait() == 0
