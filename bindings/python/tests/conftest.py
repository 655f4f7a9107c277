"""Shared fixtures and helpers."""

import asyncio
import contextlib
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

import fairlock

# Isolate the tests from the developer's client configuration.
for name in list(os.environ):
    if name.startswith("FAIRLOCK_") and not name.startswith("FAIRLOCK_TEST_"):
        del os.environ[name]


# Background jobs start with SIGINT ignored, and subprocesses would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


# With `-X dev`, asyncio logs every step that takes 0.1 s, as any step can on a busy machine.
_IGNORE_SLOW_STEPS = """\
import logging
logging.getLogger("asyncio").addFilter(lambda record: not record.msg.startswith("Executing"))
"""

# The library's defaults and limits.
DEFAULT_LEASE = 30
MAX_KEY_BYTES = 512

# For tests that wait for an expiry. A lease must exceed a round trip, even on a busy machine.
SHORT_LEASE = 0.5
# Shorter than the default lease, so that an expiry cannot hide a leaked lock.
SCRIPT_TIMEOUT = 28
# Bounds a wait that should end promptly. It is generous, because the machine may be busy, but
# shorter than the default lease, so that an expiry cannot pass for a release.
TIMEOUT = 20
# Only ends a hung run of a tool such as mypy. It equals the timeout of a test in pyproject.toml.
TOOL_TIMEOUT = 300
POLL_INTERVAL = 0.005

PACKAGE = pathlib.Path(__file__).parent.parent
ROOT = PACKAGE.parent.parent
EXAMPLES = ROOT / "examples" / "python"

# Interpreter flags that turn warnings into errors.
STRICT = ["-X", "dev", "-W", "error"]

# The processes that `start` has created during the current test.
_scripts: list[subprocess.Popen[str]] = []


@pytest.fixture(autouse=True)
def stop_scripts() -> Iterator[None]:
    """Kill the scripts that a test leaves running, and add their output to its report."""
    yield
    while _scripts:
        process = _scripts.pop()
        with process:
            print(kill(process), end="")


@pytest.fixture
def address(fairlock_server: fairlock.Server) -> str:
    return fairlock_server.address


@pytest.fixture
def client(address: str) -> Iterator[fairlock.Client]:
    with fairlock.Client(address, name="test client") as client:
        yield client


@pytest.fixture
def other(address: str) -> Iterator[fairlock.Client]:
    """A second client, for observing and competing with the first."""
    with fairlock.Client(address, name="other client") as client:
        yield client


class NoReaderLoop(asyncio.SelectorEventLoop):
    """Like Windows' proactor loop, supports sock_recv() but not add_reader()."""

    def add_reader(self, *args: object) -> None:
        raise NotImplementedError


def new_uvloop() -> asyncio.AbstractEventLoop:
    # Imported late, so that the other tests can run where uvloop is not installed.
    import uvloop

    return uvloop.new_event_loop()


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": new_uvloop,
    "no_add_reader": NoReaderLoop,
}


@pytest.fixture(params=LOOPS)
def run_loop(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, Any]], Any]:
    """Runs a coroutine on a new event loop of each type."""

    def run_on_new_loop(main: Coroutine[Any, Any, Any]) -> Any:
        loop = LOOPS[request.param]()
        try:
            return loop.run_until_complete(main)
        finally:
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()

    return run_on_new_loop


def until(condition: Callable[[], object], timeout: float = TIMEOUT) -> None:
    """Poll until `condition` is true."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(POLL_INTERVAL)


def run(
    source: str,
    address: str = "",
    *arguments: str,
    timeout: float = SCRIPT_TIMEOUT,
    strict: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run a script in a subprocess, with `address` as its `FAIRLOCK_SERVERS`.

    `strict` turns warnings into errors.
    """
    process = start(source, address, *arguments, strict=strict)
    try:
        out, error = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        pytest.fail(f"script timed out\n{kill(process)}")
    return subprocess.CompletedProcess(process.args, process.returncode, out, error)


def start(
    source: str, address: str = "", *arguments: str, strict: bool = True
) -> subprocess.Popen[str]:
    """Like `run`, but return the running process. It is killed when the test ends."""
    flags = STRICT if strict else ["-X", "faulthandler"]
    source = textwrap.dedent(source)
    if strict and "asyncio" in source:
        source = _IGNORE_SLOW_STEPS + source

    process = subprocess.Popen(
        [sys.executable, *flags, "-c", source, *arguments],
        env={**os.environ, "FAIRLOCK_SERVERS": address},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,  # Creates the process group that `kill` signals.
    )
    _scripts.append(process)
    return process


def kill(process: subprocess.Popen[str]) -> str:
    """Kill a script and its children, which would keep its pipes open. Return the unread output."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)

    assert process.stdout is not None
    assert process.stderr is not None
    # The pipes are closed if the test has already called communicate().
    if process.stdout.closed or process.stderr.closed:
        return ""
    return "".join(process.communicate())


def expect_line(process: subprocess.Popen[str], line: str) -> None:
    """Read the next line of output and check that it is `line`."""
    assert process.stdout is not None
    actual = process.stdout.readline().rstrip("\n")
    if actual != line:
        pytest.fail(f"expected {line!r}, got {actual!r}\n{kill(process)}")


def run_python(*command: str | os.PathLike[str], **options: Any) -> str:
    """Run the interpreter, check that it succeeds, and return its output."""
    result = subprocess.run(
        [sys.executable, *command], capture_output=True, text=True, timeout=TOOL_TIMEOUT, **options
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return str(result.stdout)


def snippets(page: pathlib.Path) -> list[str]:
    """Return the Python blocks, except the named examples, which tests/docs/test_guides.py runs."""
    blocks = re.findall(
        r"(<!-- test: example \w+ -->\n)?```python\n(.*?)```", page.read_text(), re.S
    )
    return [code for name, code in blocks if not name]


class FakeServer:
    """A server whose replies are scripted by the test.

    `respond` receives the fields of a request. It returns a reply, "" for no reply, or `None` for
    the default, which handles only handshakes, pings and cancellations. `lines` collects the
    requests of all connections.
    """

    def __init__(self, respond: Callable[[list[str]], str | None]) -> None:
        self.respond = respond
        self.lines: list[str] = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        host, port = self.listener.getsockname()
        self.address = f"{host}:{port}"

        self.sockets: list[socket.socket] = []
        self.connection_threads: list[threading.Thread] = []
        self.accept_thread = threading.Thread(target=self.accept)
        self.accept_thread.start()

    def accept(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:  # close() has shut the listener down.
                return

            self.sockets.append(connection)
            thread = threading.Thread(target=self.serve, args=(connection,))
            self.connection_threads.append(thread)
            thread.start()

    def serve(self, connection: socket.socket) -> None:
        # An error means that the client or close() has ended the connection.
        with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError):
            for line in lines:
                request = line.decode().rstrip()
                self.lines.append(request)

                fields = request.split()
                reply = self.respond(fields)
                if reply is None:
                    reply = self.default_reply(fields)
                if reply:
                    connection.sendall(f"{reply}\n".encode())

    def default_reply(self, fields: list[str]) -> str:
        """Reply to a handshake (H), a ping (P) or a cancellation (C)."""
        match fields:
            case ["H", *_]:
                node = self.address
                return f"H 1 role=active node={node} active={node} peers={node} server=0"
            case ["P", *tag]:
                return " ".join(["P", *tag])
            case ["C", key, tag]:
                return f"C {key} none {tag}"
        return ""

    def close(self) -> None:
        # Unlike close(), shutdown() interrupts a blocked accept().
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.accept_thread.join()

        for connection in self.sockets:
            with contextlib.suppress(OSError):  # The connection may have ended already.
                connection.shutdown(socket.SHUT_RDWR)
        for thread in self.connection_threads:
            thread.join()


@pytest.fixture
def fake_server() -> Iterator[Callable[[Callable[[list[str]], str | None]], FakeServer]]:
    """Returns a function that starts a `FakeServer`, which is closed after the test."""
    servers: list[FakeServer] = []

    def make(respond: Callable[[list[str]], str | None]) -> FakeServer:
        server = FakeServer(respond)
        servers.append(server)
        return server

    yield make
    for server in servers:
        server.close()
