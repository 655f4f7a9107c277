"""The sections of docs/performance.md.

Each function in `SECTIONS` yields blocks of Markdown, and its docstring is the section's heading.
A pair is one acquire and one release. A peer is a system or library that fairlock is compared with.
"""

import shutil
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

from builds import ROOT
from report import (
    Waits,
    duration,
    mebibytes,
    number,
    percent,
    ratio_with_range,
    table,
    waits_chart,
    with_range,
)
from systems import (
    BenchmarkError,
    Callgrind,
    Etcd,
    Fairlock,
    PostgreSQL,
    Proxy,
    Redis,
    RedisAof,
    ReplicatedRedis,
    ReplicatedRedisAof,
    ZooKeeper,
)
from workers import CONTENDERS, WARM_UP, Workers


class Peer(NamedTuple):
    """Another client library, and the class of its server."""

    label: str
    system: type


class ClientGroup(NamedTuple):
    """The peers in one language, and the labels of the rows for one task and for many."""

    language: str
    peers: list
    one_task: str
    many_tasks: str


class Comparison(NamedTuple):
    """One row of a table of clients. `results` has `Samples` for each build, and for "Peer"."""

    label: str
    peer: str
    results: dict


WAITS_CHART = ROOT / "docs/waits.svg"
# By the names that the programs in clients/ use.
PEERS = {
    "redis-py": Peer("redis-py `Lock`", Redis),
    "python-redis-lock": Peer("python-redis-lock", Redis),
    "postgresql": Peer("PostgreSQL advisory lock", PostgreSQL),
    "ioredis": Peer("ioredis", Redis),
    "ioredis-pipelining": Peer("ioredis, `enableAutoPipelining`", Redis),
    "redis-semaphore": Peer("redis-semaphore", Redis),
    "redsync": Peer("redsync", Redis),
    "redisson": Peer("Redisson `RLock`", Redis),
    "redisson-fair": Peer("Redisson fair lock", Redis),
    "curator": Peer("Curator", ZooKeeper),
}
MANY_TASKS = 64
REDIS_CLIENTS = [
    ClientGroup(
        language="python",
        peers=["redis-py"],
        one_task="Python, blocking",
        many_tasks=f"Python, asyncio with {MANY_TASKS} tasks",
    ),
    ClientGroup(
        language="node",
        peers=["ioredis", "ioredis-pipelining"],
        one_task="Node.js, one call at a time",
        many_tasks=f"Node.js, {MANY_TASKS} calls in flight",
    ),
    ClientGroup(
        language="go",
        peers=["redsync"],
        one_task="Go, one goroutine",
        many_tasks=f"Go, {MANY_TASKS} goroutines",
    ),
    ClientGroup(
        language="java",
        peers=["redisson"],
        one_task="Java, one thread",
        many_tasks=f"Java, {MANY_TASKS} threads",
    ),
]
CONTENTION_PEERS = {
    "python": ["postgresql", "python-redis-lock", "redis-py"],
    "node": ["redis-semaphore"],
    "go": ["redsync"],
    "java": ["redisson-fair", "redisson"],
}
LANGUAGE_NAMES = {"python": "Python", "node": "Node.js", "go": "Go", "java": "Java"}

# Empirical fractions of a language's `WARM_UP`: for one task, after the warm-up with many, and for
# the pairs that precede Java's contention.
ONE_TASK_WARM_UP = 0.25
CONTENTION_WARM_UP = 0.75

# Forwarding and the timer's slack bring the added round-trip time to about 0.5 ms.
DELAY_MICROS = 330
BUSY_POLL_MICROS = 150
# The default admits fewer than a million locks.
LARGE_BUDGET = ("--max-memory", "4GiB")
# The nodes are not pinned to cores.
TWO_NODES = {"size": 2, "cores": [None] * 2}
THREE_NODES = {"size": 3, "cores": [None] * 3}

# The latency section's pairs per second, for single servers and for clusters.
SINGLE_SERVER_RATES = [5000, 10_000, 20_000]
RAFT_RATE = 1000
# With pipelines this deep, a stalled server does not delay the sending of requests.
LATENCY_DEPTH = 64
# fairlock compacts its journal at this size, and Redis rewrites its append-only file.
COMPACTION_BYTES = 64 << 20
# A pair adds between these numbers of bytes to either file.
MIN_PAIR_BYTES = 125
MAX_PAIR_BYTES = 200
# The log reaches `COMPACTION_BYTES` within this fraction of a run, and so near its middle.
COMPACTION_DEADLINE = 0.6
# The generator stops a few milliseconds late, which is megabytes when it pipelines. It therefore
# writes this much of a log without pipelining.
PIPELINING_MARGIN_BYTES = 8 << 20

# Callgrind also counts the server's startup, so that cost is spread over this many pairs.
COUNTED_PAIRS = 50_000


@contextmanager
def running(systems):
    """Starts all systems of a dictionary, and stops them afterwards."""
    with ExitStack() as stack:
        for system in systems.values():
            stack.enter_context(system)
        yield systems


def fairlocks(bench, *arguments, **options):
    """Returns a fairlock system for each build, by column heading."""
    return {name: Fairlock(build, *arguments, **options) for name, build in bench.builds.items()}


def raft_clusters(bench):
    return fairlocks(bench, "--cluster-mode", "raft", **THREE_NODES) | {"etcd": Etcd(**THREE_NODES)}


def rates(results):
    return {name: number(samples.median("rate")) for name, samples in results.items()}


def ratios(bench, results, peer):
    """Returns the cells that compare each build's rate with that of `peer`."""
    headings = {"fairlock": "Ratio", "Baseline": "Baseline's ratio"}
    return {
        headings[name]: ratio_with_range(results[name].ratios(results[peer]))
        for name in bench.builds
        if name in results
    }


def rate_and_ratios(results):
    """Returns the cells with fairlock's rate, and with its ratio to each other system's."""
    fairlock = results["fairlock"]
    cells = {"fairlock": number(fairlock.median("rate"))}
    for name, samples in results.items():
        if name != "fairlock":
            cells[f"To {name}"] = ratio_with_range(fairlock.ratios(samples))
    return cells


def cpu_use(results):
    return {
        name: " / ".join(percent(samples.median(side)) for side in ["server_cpu", "generator_cpu"])
        for name, samples in results.items()
    }


def server(bench):
    """Server throughput"""
    peers = {"Redis": Redis(), "Redis with AOF": RedisAof()}
    default = fairlocks(bench)
    polling = fairlocks(bench, "--busy-poll", BUSY_POLL_MICROS)
    rows = []
    cpu_rows = []

    with running(default), running(polling), running(peers):
        for label, ours, workload in [
            ("1 connection", default, "single"),
            ("1 connection, with polling", polling, "single"),
            ("64 connections", default, "connections"),
            ("Pipelined", default, "pipelined"),
        ]:
            results = bench.interleave(label, ours | peers, partial(bench.load, workload=workload))
            cpu_rows.append({"CPU use: server / load generator": label} | cpu_use(results))
            rows.append({"Workload": label} | rate_and_ratios(results))

    yield table(rows)
    yield table(cpu_rows)


def fill_log(bench, system, size):
    """Grows the log to `size` bytes, in shrinking steps."""
    missing = size - system.log_bytes()
    while missing > 0:
        workload = "pipelined" if missing > PIPELINING_MARGIN_BYTES else "connections"
        bench.load(system, workload, pairs=missing // MAX_PAIR_BYTES + 1)
        missing = size - system.log_bytes()


def latency(bench):
    """Latency at a fixed rate"""
    # Longer than most samples, because a run must span a compaction.
    seconds = 5 * bench.seconds
    load = partial(bench.load, workload="connections", depth=LATENCY_DEPTH, seconds=seconds)
    metrics = {"p50": "p50", "p99": "p99", "p99.9": "p999", "CPU per pair": "cpu_per_pair"}
    rows = []
    ratio_rows = []

    def through_compaction(system, rate):
        with system:
            if not system.log_files:
                return load(system, rate=rate)

            headroom = int(COMPACTION_DEADLINE * seconds * rate * MIN_PAIR_BYTES)
            initial_size = COMPACTION_BYTES - headroom
            fill_log(bench, system, bench.size(initial_size))

            sample = load(system, rate=rate)

            # A compaction starts a new file. A quick run writes too little to cause one, and a very
            # long run starts with an empty log, so there is no size to compare with.
            must_shrink = not bench.quick and initial_size > 0
            if must_shrink and system.log_bytes() >= initial_size:
                raise BenchmarkError(f"{system.protocol} did not compact its log during the run")
            return sample

    def add_rows(label, results, peer):
        for name, samples in results.items():
            row = {"Rate": label, "System": name, "Achieved": number(samples.median("rate"))}
            for heading, metric in metrics.items():
                row[heading] = duration(samples.median(metric))
            rows.append(row)

        ratio_row = {"Rate": label, "Ratio to": peer}
        for heading, metric in metrics.items():
            ratio_row[heading] = ratio_with_range(results["fairlock"].ratios(results[peer], metric))
        ratio_rows.append(ratio_row)

    systems = fairlocks(bench) | {"Redis with AOF": RedisAof(), "Redis": Redis()}
    for rate in SINGLE_SERVER_RATES:
        results = bench.interleave(rate, systems, partial(through_compaction, rate=rate))
        add_rows(f"{rate:,}", results, "Redis with AOF")

    with running(raft_clusters(bench)) as systems:
        results = bench.interleave("Raft", systems, partial(load, rate=RAFT_RATE, core=None))
    add_rows(f"{RAFT_RATE:,}, Raft mode", results, "etcd")

    yield table(rows)
    yield table(ratio_rows)


def instructions(bench):
    """Instructions per pair"""
    if not shutil.which("valgrind"):
        raise BenchmarkError("valgrind is not installed")

    def sample(build, workload):
        with Callgrind(build) as system:
            pairs = bench.load(system, workload, pairs=bench.size(COUNTED_PAIRS))["pairs"]
            return {"instructions": system.stop_and_count() / pairs}

    rows = []
    for workload in ["connections", "pipelined"]:
        results = bench.interleave(workload, bench.builds, partial(sample, workload=workload))
        cells = {name: with_range(s.values("instructions")) for name, s in results.items()}
        if "Baseline" in results:
            baseline = results["Baseline"]
            cells["Ratio"] = ratio_with_range(results["fairlock"].ratios(baseline, "instructions"))
        rows.append({"Workload": f"`{workload}`"} | cells)
    yield table(rows)


def standby(bench):
    """Priority mode with one standby"""
    build = bench.builds["fairlock"]
    others = {
        "`sync_standbys = 0`": Fairlock(build, "--sync-standbys", 0, **TWO_NODES),
        "Redis": ReplicatedRedis(**TWO_NODES),
        "Redis with AOF": ReplicatedRedisAof(**TWO_NODES),
    }
    rows = []

    with running(fairlocks(bench, **TWO_NODES) | others) as systems:
        for label, workload in [
            ("1 connection", "single"),
            ("64 connections", "connections"),
            ("Pipelined", "pipelined"),
        ]:
            sample = partial(bench.load, workload=workload, core=None)
            results = bench.interleave(label, systems, sample)
            rows.append({"Workload": label} | rate_and_ratios(results))

    yield table(rows)


def raft(bench):
    """Raft mode"""
    rate_rows = []
    cpu_rows = []
    with running(raft_clusters(bench)) as systems:
        for workload in ["single", "connections", "pipelined", "hot-key"]:
            label = f"`{workload}`"
            sample = partial(bench.load, workload=workload, core=None)
            results = bench.interleave(f"Raft {label}", systems, sample)
            rate_rows.append({"Workload": label} | rates(results) | ratios(bench, results, "etcd"))
            cpu_rows.append({"CPU use: leader / load generator": label} | cpu_use(results))

    yield table(rate_rows)
    yield table(cpu_rows)


def memory(bench):
    """Memory and timers"""
    factories = {
        name: partial(Fairlock, build, *LARGE_BUDGET) for name, build in bench.builds.items()
    }
    rows = []

    def add_row(workload, label, cell, others=None, **options):
        """Measures a new system of each build and of `others`. `cell` formats its samples."""

        def sample(factory):
            # A used server would reuse its freed memory.
            with factory() as system:
                return bench.load(system, workload, **options)

        results = bench.interleave(label, factories | (others or {}), sample)
        cells = {name: cell(samples) for name, samples in results.items()}
        rows.append({"Workload": f"`{workload}`", "Measurement": label} | cells)

    def size(samples):
        return f"{with_range(samples.values('bytes'))} bytes"

    def delay(samples):
        early = sum(samples.values("early")) or "none"
        return f"{duration(samples.median('p99'))} at p99, {early} early"

    # Hash tables grow in steps, so the cost of a key depends on their number.
    for keys in map(bench.size, [300_000, 700_000, 1_000_000]):
        add_row("held", f"Memory per lock, with {keys:,} keys", size, {"Redis": Redis}, count=keys)

    waiters = bench.size(10_000)
    add_row("queue", "Memory per waiter on a shared connection", size, count=waiters)
    label = "Memory per waiter with its own connection"
    add_row("queue", label, size, count=waiters, connections=waiters)

    leases = bench.size(100_000)
    add_row("expiry", f"Delay when {leases:,} leases expire together", delay, count=leases)

    yield table(rows)


@contextmanager
def libraries(bench, language, peers, raft=False, processes=1, delay_micros=0):
    """Starts fairlock's client and its peers in one language, each with its own servers.

    Yields their `Workers`, by label.
    """
    layout = THREE_NODES if raft else {"cores": [None]}
    arguments = ["--cluster-mode", "raft"] if raft else []

    with ExitStack() as stack:

        def start(build, library, system):
            stack.enter_context(system)
            if delay_micros:
                system = stack.enter_context(Proxy(bench.generator, system, delay_micros))
            return stack.enter_context(Workers(build, language, library, system, processes))

        subjects = {}
        for name, build in bench.builds.items():
            if build.has(language):
                subjects[name] = start(build, "fairlock", Fairlock(build, *arguments, **layout))
        for library in peers:
            peer = PEERS[library]
            subjects[peer.label] = start(bench.builds["fairlock"], library, peer.system(**layout))
        yield subjects


def compare_clients(bench, language, peers, workloads, **options):
    """Returns a `Comparison` for each workload and peer. `workloads` maps labels to task counts."""
    if language not in bench.languages:
        return []

    comparisons = []
    with libraries(bench, language, peers, **options) as subjects:
        warm_up = 0 if bench.quick else WARM_UP[language]
        for workers in subjects.values():
            workers.pairs(MANY_TASKS, warm_up)
            workers.pairs(1, warm_up * ONE_TASK_WARM_UP)

        for label, tasks in workloads.items():
            sample = partial(Workers.pairs, tasks=tasks, seconds=bench.seconds)
            results = bench.interleave(label, subjects, sample)

            ours = {name: results[name] for name in bench.builds if name in results}
            for library in peers:
                peer = PEERS[library].label
                comparisons.append(Comparison(label, peer, ours | {"Peer": results[peer]}))
    return comparisons


def client_table(bench, comparisons):
    return table(
        [
            {"Client": comparison.label, "Compared with": comparison.peer}
            | rates(comparison.results)
            | ratios(bench, comparison.results, "Peer")
            for comparison in comparisons
        ]
    )


def clients(bench):
    """Clients"""
    comparisons = []
    for group in REDIS_CLIENTS:
        workloads = {group.one_task: 1, group.many_tasks: MANY_TASKS}
        comparisons += compare_clients(bench, group.language, group.peers, workloads)

    # ZooKeeper acknowledges a lock once a majority has it on disk. Only Raft mode does the same.
    workloads = {
        "Java in Raft mode, one thread": 1,
        f"Java in Raft mode, {MANY_TASKS} threads": MANY_TASKS,
    }
    comparisons += compare_clients(bench, "java", ["curator"], workloads, raft=True)
    yield client_table(bench, comparisons)


def network(bench):
    """Clients with added round-trip time"""

    def round_trip(proxy):
        direct = bench.load(proxy.server, "single", core=None)["p50"]
        delayed = bench.load(proxy, "single", core=None)["p50"]
        return {"added": delayed - direct}

    # First measure how much the proxy really adds.
    servers = fairlocks(bench, cores=[None]) | {"Redis": Redis(cores=[None])}
    proxies = {
        name: Proxy(bench.generator, system, DELAY_MICROS) for name, system in servers.items()
    }
    with running(servers), running(proxies):
        results = bench.interleave("round trip", proxies, round_trip)
    added = {name: duration(samples.median("added")) for name, samples in results.items()}
    yield table([{"Measurement": "Added round-trip time"} | added])

    comparisons = []
    for group in REDIS_CLIENTS:
        comparisons += compare_clients(
            bench, group.language, group.peers, {group.one_task: 1}, delay_micros=DELAY_MICROS
        )

    # A client could bypass the proxy, by following a redirect to the server's own address.
    for comparison in comparisons:
        for samples in comparison.results.values():
            if min(samples.values("p50")) < 2 * DELAY_MICROS:
                raise BenchmarkError(f"a pair took less than two round trips: {comparison.label}")
    yield client_table(bench, comparisons)


def measure_contention(bench, language, seconds):
    """Returns the `Samples` of each lock in one language, by label."""
    # Eight JVMs would spend the run compiling, so one JVM has all the clients.
    processes = 1 if language == "java" else CONTENDERS

    with libraries(bench, language, CONTENTION_PEERS[language], processes=processes) as subjects:
        # Warm up. A contended key yields too few calls to trigger Java's optimizing compiler.
        for workers in subjects.values():
            if language == "java" and not bench.quick:
                workers.pairs(MANY_TASKS, WARM_UP[language] * CONTENTION_WARM_UP)
            workers.contend(bench.seconds)

        label = f"{LANGUAGE_NAMES[language]} contention"
        return bench.interleave(label, subjects, partial(Workers.contend, seconds=seconds))


def contention(bench):
    """Contention"""
    # A wait can hardly be longer than its round, and the unfair locks starve a client for seconds.
    seconds = 3 * bench.seconds
    rows = []
    chart_groups = {}

    for language, heading in LANGUAGE_NAMES.items():
        if language not in bench.languages:
            continue

        chart_groups[heading] = {}
        for name, samples in measure_contention(bench, language, seconds).items():
            waits = Waits(
                p50=samples.median("p50"),
                p99=samples.median("p99"),
                longest=max(samples.values("max")),
            )
            if name != "Baseline":
                plain_name = name.replace("`", "")
                chart_groups[heading][plain_name] = waits

            rows.append(
                {
                    "Language": heading,
                    "Lock": name,
                    "Grants per second": with_range(samples.values("rate")),
                    "Median wait": duration(waits.p50),
                    "p99 wait": with_range(samples.values("p99"), duration),
                    "Longest wait": duration(waits.longest),
                    "Most / fewest grants": number(samples.median("spread"), digits=2),
                }
            )

    # Every run draws the chart, to check that code. Only a complete run replaces the file.
    image = waits_chart(chart_groups)
    if not bench.quick and chart_groups.keys() == set(LANGUAGE_NAMES.values()):
        WAITS_CHART.write_text(image)

    yield f"![The median, p99 and longest wait for each lock of the table]({WAITS_CHART.name})"
    yield table(rows)
    yield (
        f"{CONTENDERS} clients hold one key for 1 ms at a time. They stop after {seconds:g} s,"
        " which limits the wait of a starved client. The longest wait is that of all rounds."
    )


def scaling(bench):
    """Scaling"""
    build = bench.builds["fairlock"]

    def scaling_table(heading, results):
        return table(
            [
                {
                    heading: f"{count:,}",
                    "Pairs per second": number(samples.median("rate")),
                    "p50": duration(samples.median("p50")),
                    "p99": duration(samples.median("p99")),
                    "Server CPU": percent(samples.median("server_cpu")),
                    "Generator CPU": percent(samples.median("generator_cpu")),
                    "Server RSS": mebibytes(samples.median("rss")),
                }
                for count, samples in results.items()
            ]
        )

    def with_connections(count):
        # Each of thousands of connections completes only a few pairs per second, so run longer.
        seconds = 2 * bench.seconds if count > 1000 else bench.seconds
        with Fairlock(build) as system:
            return bench.load(system, "connections", connections=count, seconds=seconds)

    counts = {count: count for count in map(bench.size, [1, 100, 10_000])}
    results = bench.interleave("connections", counts, with_connections)
    yield scaling_table("Connections", results)

    sizes = map(bench.size, [1000, 1_000_000])
    with running({size: Fairlock(build, *LARGE_BUDGET) for size in sizes}) as systems:
        # This workload leaves its keys held.
        for size, system in systems.items():
            bench.load(system, "held", count=size)

        # With a million keys, a cycle of compaction takes seconds. A round must span several.
        sample = partial(bench.load, workload="pipelined", seconds=8 * bench.seconds)
        results = bench.interleave("held keys", systems, sample)
    yield scaling_table("Held keys", results)


SECTIONS = {
    s.__name__: s
    for s in [server, latency, instructions, standby, raft, memory]
    + [clients, network, contention, scaling]
}
