"""Repeats one feature through one interface: a client library, a command or the admin port.

Each client has a program in clients/features, or for Go in clients/go/features. It reads commands
from its input, keeps one client for each URL, and answers each command with a line with one number:

    URL FEATURE SIZE SECONDS   repeats a feature, at least once; the number of repetitions
    URL hold SIZE SECONDS      acquires default locks, evenly over that time; their number
    URL held 1 0               the number of those locks that are still held

`FEATURES` in features.py describes the features. They acquire the keys `free` and `key:N`, and
leave them free. They read `busy`, `listed:SIZE:N` and `readers:SIZE`, which fixtures.py acquires.
"""

import resource
import select
import subprocess
import sys
import time
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple, Self

from builds import CLIENTS, Build
from fixtures import WithUsers, hold, secret
from systems import ENVIRONMENT, BenchmarkError, Proxy, System, connect, cpu_seconds, spawn
from workers import WARM_UP, client_environment, java_command

type Sample = dict[str, float]

# The label and the language of each client.
CLIENT_LANGUAGES = {
    "Rust": "rust",
    "C": "c",
    "Python": "python",
    "asyncio": "python",
    "Node.js": "node",
    "Go": "go",
    "Java": "java",
}
# Exit codes of the command.
LOCK_LOST = 74
NOT_ACQUIRED = 75
ADMIN_MAX_LIMIT = 1000
# In seconds, beyond the requested duration. It only ends the wait for a client that hangs.
REPLY_TIMEOUT = 120


@dataclass(frozen=True)
class Link:
    """How an interface reaches a running system."""

    url: str
    system: System
    proxy: Proxy | None = None

    @classmethod
    def to(cls, system: System, proxy: Proxy | None = None) -> Self:
        """Returns a link to the system's leader, which passes through `proxy` if there is one."""
        address = (proxy or system).leader().address
        return cls(f"{system.protocol}://{address}", system, proxy)

    def server_seconds(self) -> float:
        return sum(map(cpu_seconds, self.system.processes))

    def round_trips(self) -> int:
        return self.proxy.round_trips() if self.proxy else 0


class Case(NamedTuple):
    link: Link
    feature: str
    size: int = 1


class Interface:
    # In seconds, for all features together.
    warm_up: float = 0

    def prepare(self, case: Case) -> None:
        """Creates the state that `repeat` consumes. This is not measured."""

    def run(self, case: Case) -> None:
        raise NotImplementedError

    def repeat(self, case: Case, seconds: float) -> int:
        """Runs a feature at least once, and returns the number of repetitions."""
        end = time.monotonic() + seconds
        count = 0
        while count == 0 or time.monotonic() < end:
            self.run(case)
            count += 1
        return count

    def client_seconds(self) -> float:
        """Returns the CPU time that the interface has used so far."""
        raise NotImplementedError

    def sample(self, case: Case, seconds: float) -> Sample:
        """Returns the cost of one repetition. Times are in microseconds."""
        self.prepare(case)
        round_trips = case.link.round_trips()
        server = case.link.server_seconds()
        client = self.client_seconds()
        start = time.monotonic()

        count = self.repeat(case, seconds)

        totals = {
            "time": (time.monotonic() - start) * 1e6,
            "client_cpu": (self.client_seconds() - client) * 1e6,
            "server_cpu": (case.link.server_seconds() - server) * 1e6,
            "round_trips": case.link.round_trips() - round_trips,
        }
        # A client could follow a redirect to the server's own address.
        if case.link.proxy and totals["round_trips"] < count:
            raise BenchmarkError(f"the feature {case.feature} has bypassed the proxy")
        return {metric: total / count for metric, total in totals.items()}


class Library(Interface):
    """The program of one client. As a context manager, it starts and stops the process."""

    def __init__(self, build: Build, label: str, variables: dict[str, str] | None = None) -> None:
        self.build = build
        self.label = label
        self.environment = client_environment(build) | (variables or {})
        self.warm_up = WARM_UP.get(CLIENT_LANGUAGES[label], 0)

    def command(self) -> list[object]:
        match self.label:
            case "Python":
                return [sys.executable, "-B", CLIENTS / "features/blocking.py"]
            case "asyncio":
                return [sys.executable, "-B", CLIENTS / "features/asynchronous.py"]
            case "Node.js":
                return ["node", CLIENTS / "features/features.cjs"]
            case "Java":
                return [*java_command(self.build, "Features")]
            case _:
                return [self.build.features_program(CLIENT_LANGUAGES[self.label])]

    def __enter__(self) -> Self:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = spawn(self.command(), env=self.environment, **pipes)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def send(self, case: Case, seconds: float) -> None:
        line = f"{case.link.url} {case.feature} {case.size} {seconds:f}"
        self.timeout = seconds + REPLY_TIMEOUT
        try:
            print(line, file=self.process.stdin, flush=True)
        except OSError as error:
            raise BenchmarkError(f"the {self.label} client has exited") from error

    def receive(self) -> int:
        readable, _, _ = select.select([self.process.stdout], [], [], self.timeout)
        if not readable:
            # Its late reply would be taken for that of a repeated sample.
            self.process.kill()
        line = self.process.stdout.readline()
        if not line:
            raise BenchmarkError(f"the {self.label} client failed")
        return int(line)

    def repeat(self, case: Case, seconds: float) -> int:
        self.send(case, seconds)
        return self.receive()

    def client_seconds(self) -> float:
        return cpu_seconds(self.process)


class Program(Interface):
    """An interface that starts a process for each call."""

    environment = ENVIRONMENT

    def execute(self, command: list[str], status: int = 0) -> str:
        """Runs a command that must exit with `status`, and returns its output."""
        result = subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )
        if result.returncode != status:
            raise BenchmarkError(f"{command[:3]} exited with {result.returncode}: {result.stderr}")
        return result.stdout.strip()

    def client_seconds(self) -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime


class Command(Program):
    """The `fairlock` command."""

    def __init__(self, build: Build, variables: dict[str, str] | None = None) -> None:
        self.program = str(build.server)
        self.variables = variables or {}

    def prepare(self, case: Case) -> None:
        if case.feature in {"force-prefix", "evict-prefix"}:
            # Evicted grants keep their keys, so each sample needs new ones.
            self.prefix = f"bulk:{time.monotonic_ns()}:"
            keys = [f"{self.prefix}{number}" for number in range(case.size)]
            hold(case.link.system.leader().address, keys * 2, "mode=shared")

    def repeat(self, case: Case, seconds: float) -> int:
        # The command accepts credentials only in its environment.
        self.environment = ENVIRONMENT | self.variables | {"FAIRLOCK_SERVERS": case.link.url}
        consumes_keys = case.feature.endswith("-prefix")
        return super().repeat(case, 0 if consumes_keys else seconds)

    def call(self, *arguments: str, status: int = 0) -> str:
        return self.execute([self.program, *arguments], status)

    def expect_grants(self, count: int, output: str) -> None:
        if f" {count} of {count} " not in output:
            raise BenchmarkError(f"expected to end {count} grants: {output}")

    def run(self, case: Case) -> None:
        match case.feature:
            case "lock":
                self.call("run", "free", "--", "true")
            case "try":
                self.call("run", "--no-wait", "free", "--", "true")
            case "refused":
                self.call("run", "--no-wait", "busy", "--", "true", status=NOT_ACQUIRED)
            case "shared":
                self.call("run", "--shared", "free", "--", "true")
            case "permit":
                self.call("run", "--limit", "4", "free", "--", "true")
            case "campaign":
                self.call("elect", "free", "value", "--", "true")
            case "leader" | "inspect":
                self.call(case.feature, "busy")
            case "status":
                self.call("status")
            case "renew":
                token = self.call("acquire", "free")
                self.call("renew", "--lease", "30", "free", token)
                self.call("release", "free", token)
            case "evict":
                token = self.call("acquire", "free")
                self.call("evict", "free")
                # The token is stale, but its release frees the key.
                self.call("release", "free", token, status=LOCK_LOST)
            case "force":
                self.call("acquire", "free")
                self.call("release", "--force", "free")
            case "set":
                others = (f"--also=key:{number}" for number in range(1, case.size))
                self.call("run", "key:0", *others, "--", "true")
            case "list":
                self.call("locks", "--prefix", f"listed:{case.size}:")
            case "holders":
                self.call("inspect", f"readers:{case.size}")
            case "force-prefix":
                output = self.call("release", "--force", "--prefix", self.prefix, "--yes")
                self.expect_grants(2 * case.size, output)
            case "evict-prefix":
                output = self.call("evict", "--prefix", self.prefix, "--yes")
                self.expect_grants(2 * case.size, output)
            case _:
                raise ValueError(f"unknown feature {case.feature!r}")


class Flock(Program):
    """flock(1), which locks files in `directory` and ignores the link."""

    def __init__(self, directory: Path) -> None:
        self.file = str(directory / "flock")

    def run(self, case: Case) -> None:
        options = {"lock": [], "try": ["--nonblock"], "shared": ["--shared"]}
        self.execute(["flock", *options[case.feature], self.file, "true"])


class AdminPort(Interface):
    """HTTP requests to a `WithUsers` server, each on a new connection. A feature is a path.

    The port has no lock, so `lock` is a pair of bare protocol requests to the same server.
    """

    def client_seconds(self) -> float:
        return time.process_time()

    def sample(self, case: Case, seconds: float) -> Sample:
        if case.feature != "lock":
            return super().sample(case, seconds)

        server: WithUsers = case.link.system
        with connect(case.link.url) as connection, connection.makefile("rw", 1) as self.stream:
            self.request(f"H 1 auth={secret(server.users[0])}")
            return super().sample(case, seconds)

    def request(self, line: str) -> list[str]:
        print(line, file=self.stream, flush=True)
        return self.stream.readline().split()

    def run(self, case: Case) -> None:
        if case.feature == "lock":
            _, _, token = self.request("A free 30 -")
            self.request(f"R free {token}")
            return

        limit = min(case.size, ADMIN_MAX_LIMIT)
        queries = {
            "/locks.json": f"?prefix=listed:{case.size}:&limit={limit}",
            "/holders.json": f"?key=readers:{case.size}&limit={limit}",
            "/waiters.json": f"?key=busy&limit={limit}",
        }
        connection = HTTPConnection(case.link.url)
        connection.request("GET", case.feature + queries.get(case.feature, ""))
        response = connection.getresponse()
        body = response.read()
        connection.close()
        if response.status != 200:
            raise BenchmarkError(f"{case.feature} returned {response.status}: {body!r}")
