"""The `targets` section, which checks the operations whose cost could grow out of proportion."""

import math
import mmap
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from statistics import median
from typing import IO, NamedTuple

from features import MAX_SET_KEYS, MILLISECOND_DELAY
from fixtures import UNPINNED, populate
from interfaces import CLIENT_LANGUAGES, Case, Command, Flock, Library, Link, Sample
from measure import Bench, Samples, log_sample
from report import duration, mebibytes, number, table, with_range
from sections import LARGE_BUDGET, THREE_NODES, running
from systems import (
    BenchmarkError,
    Etcd,
    Fairlock,
    Proxy,
    Redis,
    System,
    rss_bytes,
    spawn,
    written_bytes,
)

# With this delay, even a busy client sends all of its pipelined requests before the first reply.
COUNTING_DELAY_MICROS = 10_000
# In seconds. fairlock and Redisson renew a default lease this often, and a window of the same
# length contains one renewal of each lock.
RENEWAL_PERIOD = 10
QUICK_RENEWAL_WINDOW = 0.2
# In seconds.
MEMORY_POLL_INTERVAL = 0.002
SYSTEM_CALL_EVENT = "raw_syscalls:sys_enter"
NEEDS_PERF = "Needs perf with access to tracepoints"


class Check(NamedTuple):
    """One row of the table. The median of `values` must be within the bounds."""

    operation: str
    measurement: str
    values: Sequence[float]
    at_least: float | None = None
    at_most: float | None = None
    details: str = ""

    def cells(self) -> dict[str, str]:
        cells = {"Operation": self.operation, "Measurement": self.measurement}
        if self.at_least is not None:
            target = f"At least {self.at_least:g}"
        else:
            target = f"At most {self.at_most:g}"
        if not self.values:
            return cells | {
                "Result": "",
                "Target": target,
                "Met": "Unknown",
                "Details": self.details,
            }

        if self.at_least is not None:
            met = median(self.values) >= self.at_least
        else:
            met = median(self.values) <= self.at_most
        return cells | {
            "Result": with_range(self.values),
            "Target": target,
            "Met": "Yes" if met else "**No**",
            "Details": self.details,
        }


def scaled(bench: Bench, size: int) -> int:
    return bench.size(max(round(size * bench.scale), 1))


def client_labels(bench: Bench) -> list[str]:
    return [label for label, language in CLIENT_LANGUAGES.items() if language in bench.languages]


def single_server(bench: Bench, *arguments: str) -> Fairlock:
    return Fairlock(bench.builds["fairlock"], *arguments, **UNPINNED)


def raft_cluster(bench: Bench) -> Fairlock:
    return Fairlock(bench.builds["fairlock"], "--cluster-mode", "raft", **THREE_NODES)


def delayed_link(bench: Bench, stack: ExitStack, system: System, micros: int) -> Link:
    stack.enter_context(system)
    return Link.to(system, stack.enter_context(Proxy(bench.generator, system, micros)))


def medians(
    results: dict[str, Samples], metric: str, show: Callable[[float], str] = duration
) -> str:
    return ", ".join(f"{name}: {show(samples.median(metric))}" for name, samples in results.items())


@cache
def can_count_system_calls() -> bool:
    try:
        command = ["perf", "stat", "--event", SYSTEM_CALL_EVENT, "true"]
        return subprocess.run(command, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def start_counting(*arguments: object) -> subprocess.Popen:
    """Starts to count system calls. Unlike strace, perf does not change how requests batch."""
    command = ["perf", "stat", "--field-separator", ",", "--event", SYSTEM_CALL_EVENT, *arguments]
    return spawn(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def system_calls(perf: subprocess.Popen) -> int:
    _, report = perf.communicate()
    if perf.returncode != 0:
        raise BenchmarkError(f"perf failed: {report}")
    # The count is "<not counted>" if the process has never run.
    count, *_ = report.splitlines()[-1].split(",")
    return 0 if count == "<not counted>" else int(count)


def set_round_trips(bench: Bench) -> Iterator[Check]:
    size = min(scaled(bench, 100), MAX_SET_KEYS)
    with ExitStack() as stack:
        link = delayed_link(bench, stack, single_server(bench), COUNTING_DELAY_MICROS)
        results = {}
        for label in client_labels(bench):
            with Library(bench.builds["fairlock"], label) as library:
                library.repeat(Case(link, "lock"), 0)
                cases = {label: Case(link, "set", size)}
                results |= bench.interleave("set", cases, partial(library.sample, seconds=0))

    counts = [samples.median("round_trips") for samples in results.values()]
    yield Check(
        f"Acquire and release a free set of {size:,} keys",
        "Round trips, in the worst client",
        [max(counts)] if counts else [],
        at_most=2,
        details=medians(results, "round_trips", "{:g}".format),
    )


def set_against_redisson(bench: Bench) -> Iterator[Check]:
    if "java" not in bench.languages:
        return

    size = min(scaled(bench, 100), MAX_SET_KEYS)
    with ExitStack() as stack:
        subjects = {}
        for name, system in {"Java": single_server(bench), "Redisson": Redis(**UNPINNED)}.items():
            link = delayed_link(bench, stack, system, MILLISECOND_DELAY)
            library = stack.enter_context(Library(bench.builds["fairlock"], "Java"))
            # One feature needs only a part of the warm-up.
            warm_up = 0 if bench.quick else library.warm_up / 3
            library.repeat(Case(Link.to(system), "set", size), warm_up)
            library.repeat(Case(link, "lock"), 0)
            subjects[name] = partial(library.sample, Case(link, "set", size), bench.seconds)
        results = bench.interleave("set, 1 ms away", subjects, lambda sample: sample())

    yield Check(
        "The same, 1 ms away",
        "Speed, to Redisson's `MultiLock`",
        results["Redisson"].ratios(results["Java"], "time"),
        at_least=10,
        details=medians(results, "time"),
    )


def raft_reads(bench: Bench) -> Iterator[Check]:
    # The generator's protocols, in which a pair is two reads.
    protocols = {"`inspect`": "inspect", "`leader`": "leader", "a refused try-lock": "refused"}

    with raft_cluster(bench) as raft, Etcd(**THREE_NODES) as etcd:
        populate(raft.leader().address, sizes=[])

        def sample(protocol: str, workload: str) -> Sample:
            system = etcd if protocol == "etcd-get" else raft
            before = sum(map(written_bytes, system.processes))
            result = bench.load(system, workload, None, protocol, seconds=bench.seconds / 2)
            written = sum(map(written_bytes, system.processes)) - before
            return {"rate": 2 * result["rate"], "written": written}

        subjects = protocols | {"etcd": "etcd-get"}
        workloads = {"1 connection": "single", "64 connections": "connections"}
        results = {
            label: bench.interleave(f"reads, {label}", subjects, partial(sample, workload=workload))
            for label, workload in workloads.items()
        }

    # Whether or not it reads, each node rewrites one page per second to check its disk.
    idle_writes = len(raft.processes) * mmap.PAGESIZE * math.ceil(bench.seconds)

    for read in protocols:
        operation = f"Raft mode: {read}"
        written = results["1 connection"][read].values("written")
        yield Check(operation, "Bytes written to disk in a round", written, at_most=idle_writes)

        for label, rates in results.items():
            both = {"fairlock": rates[read], "etcd": rates["etcd"]}
            yield Check(
                f"{operation}, {label}",
                "Rate, to etcd's linearizable reads",
                rates[read].ratios(rates["etcd"]),
                at_least=2,
                details=medians(both, "rate", number) + " per second",
            )


class Holder(NamedTuple):
    """A client that acquires default locks over `seconds`."""

    library: Library
    link: Link
    seconds: float


def renewal_window(bench: Bench) -> float:
    return QUICK_RENEWAL_WINDOW if bench.quick else RENEWAL_PERIOD


@contextmanager
def holding(bench: Bench, holders: Collection[Holder], count: int) -> Iterator[None]:
    """Each holder has `count` locks in the block. Fails afterwards if one has been lost."""
    for holder in holders:
        # This connects, so that the schedule does not start late.
        holder.library.repeat(Case(holder.link, "lock"), 0)
    for holder in holders:
        holder.library.send(Case(holder.link, "hold", count), holder.seconds)
    for holder in holders:
        holder.library.receive()

    # Locks that were acquired at once would otherwise be renewed on the boundary of two windows.
    time.sleep(renewal_window(bench) / 4)
    yield

    for holder in holders:
        held = holder.library.repeat(Case(holder.link, "held"), 0)
        if held != count:
            raise BenchmarkError(f"{holder.library.label} still holds {held} of {count} locks")


def renewal_cpu(bench: Bench) -> Iterator[Check]:
    if "python" not in bench.languages:
        return

    count = scaled(bench, 10_000)
    window = renewal_window(bench)
    with ExitStack() as stack:
        holders = {}
        for name, seconds in {"over time": window, "at once": 0}.items():
            link = Link.to(stack.enter_context(raft_cluster(bench)))
            library = stack.enter_context(Library(bench.builds["fairlock"], "asyncio"))
            holders[name] = Holder(library, link, seconds)

        results = {name: Samples() for name in holders}
        with holding(bench, holders.values(), count):
            for _ in range(bench.rounds):
                before = {name: holder.link.server_seconds() for name, holder in holders.items()}
                time.sleep(window)
                for name, holder in holders.items():
                    sample = {"cpu": (holder.link.server_seconds() - before[name]) * 1e6}
                    results[name].append(sample)
                    log_sample(f"renewals, {name}", sample)

    yield Check(
        f"Raft mode: renew {count:,} locks that were taken over time",
        "CPU time of all nodes, to that for locks taken at once",
        results["over time"].ratios(results["at once"], "cpu"),
        at_most=2,
        details=f"{medians(results, 'cpu')} per {window} s",
    )


def renewal_system_calls(bench: Bench) -> Iterator[Check]:
    """All clients hold their locks at the same time, because each needs several windows."""
    count = scaled(bench, 10_000)
    window = renewal_window(bench)
    measurement = "System calls, to Redisson's watchdog"
    if "java" not in bench.languages:
        return
    if not can_count_system_calls():
        yield Check(f"Renew {count:,} locks", measurement, [], at_most=1, details=NEEDS_PERF)
        return

    with ExitStack() as stack:
        server = Link.to(stack.enter_context(single_server(bench)))
        redis = Link.to(stack.enter_context(Redis(**UNPINNED)))

        def holder(label: str, link: Link) -> Holder:
            library = stack.enter_context(Library(bench.builds["fairlock"], label))
            return Holder(library, link, window)

        holders = {label: holder(label, server) for label in client_labels(bench)}
        holders["Redisson"] = holder("Java", redis)

        results = {name: Samples() for name in holders}
        with holding(bench, holders.values(), count):
            for _ in range(bench.rounds):
                counters = {
                    name: start_counting("--pid", holder.library.process.pid, "sleep", window)
                    for name, holder in holders.items()
                }
                for name, perf in counters.items():
                    sample = {"calls": system_calls(perf)}
                    results[name].append(sample)
                    log_sample(f"renewals, {name}", sample)

    for label in client_labels(bench):
        both = {name: results[name] for name in [label, "Redisson"]}
        yield Check(
            f"{label}: renew {count:,} locks that were taken over time",
            measurement,
            results[label].ratios(results["Redisson"], "calls"),
            at_most=1,
            details=f"{medians(both, 'calls', number)} per {window} s",
        )


@contextmanager
def sleeping_processes(count: int) -> Iterator[None]:
    """Starts idle processes in this session. They exit with the harness, which has their input."""
    with ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(spawn(["cat"], stdin=subprocess.PIPE))
        yield


def run_beside_processes(bench: Bench) -> Iterator[Check]:
    count = scaled(bench, 800)
    build = bench.builds["fairlock"]
    command = Command(build)

    with single_server(bench) as server:
        case = Case(Link.to(server), "lock")
        programs = {"`run`": command, "`flock`": Flock(server.directory)}

        def measure(label: str) -> tuple[dict[str, Samples], list[int]]:
            results = bench.interleave(
                label, programs, lambda program: program.sample(case, bench.seconds / 4)
            )
            run = [build.server, "run", "--servers", case.link.url, "free", "--", "true"]
            rounds = bench.rounds if can_count_system_calls() else 0
            return results, [system_calls(start_counting(*run)) for _ in range(rounds)]

        alone, calls_alone = measure("alone")
        with sleeping_processes(count):
            beside, calls_beside = measure(f"beside {count} processes")

    operation = f"`fairlock run KEY -- true` beside {count:,} processes"
    growth = [after / before for before, after in zip(calls_alone, calls_beside, strict=True)]
    yield Check(
        operation,
        "System calls, to those without the processes",
        growth,
        # The number of wake-ups varies a little between runs.
        at_most=1.1,
        details=f"{median(calls_beside):,} and {median(calls_alone):,}" if growth else NEEDS_PERF,
    )
    yield Check(
        operation,
        "CPU time, to `flock`",
        beside["`run`"].ratios(beside["`flock`"], "client_cpu"),
        at_most=3,
        details=medians(beside | {"`run` without them": alone["`run`"]}, "client_cpu"),
    )


def force_release(bench: Bench) -> Iterator[Check]:
    size = scaled(bench, 100)
    with ExitStack() as stack:
        link = delayed_link(bench, stack, single_server(bench), COUNTING_DELAY_MICROS)
        sample = partial(Command(bench.builds["fairlock"]).sample, seconds=0)
        results = bench.interleave("force", {"prefix": Case(link, "force-prefix", size)}, sample)

    yield Check(
        f"`release --force --prefix` on {size:,} keys with two readers each",
        "Round trips",
        results["prefix"].values("round_trips"),
        at_most=10,
    )


def fence(bench: Bench) -> Iterator[Check]:
    operation = "PostgreSQL's fence for 1,000 keys"
    details = "Run `tests/fencing/run --cost`"
    yield Check(operation, "Time, to a bare join", [], at_most=2, details=details)


def peak_memory(command: list[object], output: IO[bytes]) -> int:
    """Runs a command, and returns its peak resident memory.

    The figure of getrusage(2) would include the memory of the harness, from before the exec.
    """
    peak = 0
    with spawn(command, stdout=output) as process:
        while process.poll() is None:
            peak = max(peak, rss_bytes(process, "VmHWM"))
            time.sleep(MEMORY_POLL_INTERVAL)
    if process.returncode != 0:
        raise BenchmarkError(f"{command[:2]} exited with {process.returncode}")
    return peak


def listing_memory(bench: Bench) -> Iterator[Check]:
    """Memory hardly varies, so this takes only one sample."""
    count = scaled(bench, 1_000_000)
    with single_server(bench, *LARGE_BUDGET) as server:
        # This workload leaves its keys held.
        server_bytes = bench.load(server, "held", count=count)["rss"]

        for arguments in [["locks"], ["locks", "--json"]]:
            command = [server.build.server, *arguments, "--servers", server.addresses[0]]
            with tempfile.TemporaryFile() as output:
                start = time.monotonic()
                peak = peak_memory(command, output)
                micros = (time.monotonic() - start) * 1e6

                output.seek(0)
                listed = sum(line.count(b"bench:") for line in output)
            if listed != count:
                raise BenchmarkError(f"the command listed {listed} of {count} keys")

            yield Check(
                f"`fairlock {' '.join(arguments)}` with {count:,} keys",
                "Peak memory, to the server's",
                [peak / server_bytes],
                at_most=1,
                details=f"{mebibytes(peak)} and {mebibytes(server_bytes)}, in {duration(micros)}",
            )


def pipelining(bench: Bench) -> Iterator[Check]:
    with running({"fairlock": Fairlock(bench.builds["fairlock"]), "Redis": Redis()}) as systems:
        results = bench.interleave("Pipelined", systems, partial(bench.load, workload="pipelined"))

    yield Check(
        "Pipelined server",
        "Rate, to Redis",
        results["fairlock"].ratios(results["Redis"]),
        at_least=2.5,
        details=f"{medians(results, 'rate', number)} pairs per second",
    )


def targets(bench: Bench) -> Iterator[str]:
    """Targets"""
    measurements = [
        set_round_trips,
        set_against_redisson,
        raft_reads,
        renewal_cpu,
        renewal_system_calls,
        run_beside_processes,
        force_release,
        fence,
        listing_memory,
        pipelining,
    ]
    rows = []
    try:
        for measurement in measurements:
            rows += [check.cells() for check in measurement(bench)]
    except BenchmarkError:
        # The earlier rows have taken minutes.
        if rows:
            yield table(rows)
        raise
    yield table(rows)
