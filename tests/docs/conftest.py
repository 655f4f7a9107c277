"""Markdown parsing, and a sandbox for running the real binary."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[2]
# Seconds to wait for anything that should happen. It is a generous margin for a loaded machine.
TIMEOUT = 30
POLL_INTERVAL = 0.05
# Exit codes of the `fairlock` command, from docs/cli.md.
UNREACHABLE = 69
REFUSED = 77
CODE_BLOCK = re.compile(
    r"^(?:<!-- test: (?P<directive>\w+) ?(?P<argument>[^\n]*) -->\n)?"
    r" *```(?P<language>[^\n]*)\n"
    r"(?P<code>.*?)"
    r"^ *```$",
    re.M | re.S,
)


class Block(NamedTuple):
    """A fenced code block, optionally preceded by `<!-- test: DIRECTIVE ARGUMENT -->`."""

    location: str
    directive: str
    argument: str
    language: str
    code: str


def blocks(page):
    """Yield the code blocks of a page."""
    text = (ROOT / page).read_text()
    for match in CODE_BLOCK.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        yield Block(location=f"{page}:{line}", **match.groupdict(default=""))


def wait_until(probe, pattern):
    """Call `probe` until its text matches `pattern`."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        output = probe()
        if re.search(pattern, output):
            return

        assert time.monotonic() < deadline, f"no match for {pattern!r} in:\n{output}"
        time.sleep(POLL_INTERVAL)


class Sandbox:
    """Runs processes in a temporary home directory, with free ports in place of 7420 to 7439."""

    def __init__(self, home, cleanup):
        self.home = home
        self.cleanup = cleanup
        self.ports = {}
        for port in range(7420, 7440):
            # A bound socket that does not listen reserves the port but lets the server bind it.
            reserved = cleanup.enter_context(socket.socket())
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            self.ports[port] = reserved.getsockname()[1]

        (home / "fairlock").symlink_to(Path(os.environ["FAIRLOCK_BIN"]).resolve())
        self.env = {
            "HOME": str(home),
            "PATH": f"{home}:{os.environ['PATH']}",
            "FAIRLOCK_SERVERS": self.map_ports("127.0.0.1:7420"),
        }

    def map_ports(self, text):
        """Replace the documented ports in `text` with the sandbox's ports."""
        return re.sub(r"\b74[23]\d\b", lambda port: str(self.ports[int(port[0])]), text)

    def spawn(self, *command, **options):
        """Start a process. It and its process group are killed when the sandbox is closed."""
        process = subprocess.Popen(
            command, cwd=self.home, env=self.env, text=True, start_new_session=True, **options
        )
        self.cleanup.enter_context(process)

        @self.cleanup.callback
        def kill_group():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        return process

    def serve(self, arguments="--listen 127.0.0.1:7420"):
        """Start a node, and wait until it listens."""
        arguments = self.map_ports(arguments).split()
        server = self.spawn("fairlock", "serve", *arguments, stdout=subprocess.PIPE)
        first_line = server.stdout.readline()
        assert "listening on" in first_line
        return server

    def connect(self, port):
        """Connect to a documented port, and return the connection as an unbuffered file."""
        # The file keeps the connection open after the socket object is closed.
        with socket.create_connection(("127.0.0.1", self.ports[port]), TIMEOUT) as connection:
            return self.cleanup.enter_context(connection.makefile("rwb", buffering=0))


@pytest.fixture
def sandbox(tmp_path):
    with contextlib.ExitStack() as cleanup:
        yield Sandbox(tmp_path, cleanup)
