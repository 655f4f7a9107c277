"""The sections of docs/performance.md. Each function yields blocks of Markdown."""

import shutil
from contextlib import ExitStack, contextmanager
from functools import partial

from builds import LANGUAGES, ROOT
from report import (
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
    ZooKeeper,
)
from workers import CONTENDERS, WARM_UP, Workers

WAITS_CHART = ROOT / "docs/waits.svg"
# By the names that the programs in clients/ use: the label, and the server.
PEERS = {
    "redis-py": ("redis-py `Lock`", Redis),
    "python-redis-lock": ("python-redis-lock", Redis),
    "postgresql": ("PostgreSQL advisory lock", PostgreSQL),
    "ioredis": ("ioredis", Redis),
    "ioredis-pipelining": ("ioredis, `enableAutoPipelining`", Redis),
    "redis-semaphore": ("redis-semaphore", Redis),
    "redsync": ("redsync", Redis),
    "redisson": ("Redisson `RLock`", Redis),
    "redisson-fair": ("Redisson fair lock", Redis),
    "curator": ("Curator", ZooKeeper),
}
# The language, its peers, and the labels for 1 and 64 tasks.
REDIS_CLIENTS = [
    ("python", ["redis-py"], "Python, blocking", "Python, asyncio with 64 tasks"),
    (
        "node",
        ["ioredis", "ioredis-pipelining"],
        "Node.js, one call at a time",
        "Node.js, 64 calls in flight",
    ),
    ("go", ["redsync"], "Go, one goroutine", "Go, 64 goroutines"),
    ("java", ["redisson"], "Java, one thread", "Java, 64 threads"),
]
# In microseconds. Forwarding and the timer's slack bring the added round-trip time to about 0.5 ms.
DELAY = 330
# The default admits fewer than a million locks.
LARGE_BUDGET = ("--max-memory", "4GiB")
THREE_NODES = {"size": 3, "cores": [None] * 3}
# fairlock compacts its journal at this size, and Redis rewrites its append-only file.
COMPACTION_BYTES = 64 << 20
# A pair adds between these numbers of bytes to either file.
MIN_PAIR_BYTES = 125
MAX_PAIR_BYTES = 200


@contextmanager
def running(systems):
    with ExitStack() as stack:
        for system in systems.values():
            stack.enter_context(system)
        yield systems


def fairlocks(bench, *arguments, **options):
    return {name: Fairlock(build, *arguments, **options) for name, build in bench.builds.items()}


def raft_clusters(bench):
    return fairlocks(bench, "--cluster-mode", "raft", **THREE_NODES) | {"etcd": Etcd(**THREE_NODES)}


def rates(results):
    return {name: number(samples.median("rate")) for name, samples in results.items()}


def ratios(bench, results, peer):
    headings = {"fairlock": "Ratio", "Baseline": "Baseline's ratio"}
    return {
        headings[name]: ratio_with_range(results[name].ratios(results[peer]))
        for name in bench.builds
        if name in results
    }


def cpu_use(results):
    return {
        name: " / ".join(percent(samples.median(side)) for side in ["server_cpu", "generator_cpu"])
        for name, samples in results.items()
    }


def server(bench):
    """Server throughput"""
    peers = {"Redis": Redis(), "Redis with AOF": RedisAof()}
    default = fairlocks(bench)
    polling = fairlocks(bench, "--busy-poll", "150")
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
            samples = results.pop("fairlock")
            cells = {f"To {n}": ratio_with_range(samples.ratios(s)) for n, s in results.items()}
            rows.append({"Workload": label, "fairlock": number(samples.median("rate"))} | cells)

    yield table(rows)
    yield table(cpu_rows)


def fill_log(bench, system, size):
    """Grows the log to `size` bytes, in shrinking steps."""
    while (missing := size - system.log_bytes()) > 0:
        # The generator stops a few milliseconds late, which is megabytes when it pipelines.
        workload = "pipelined" if missing > 8 << 20 else "connections"
        bench.load(system, workload, pairs=missing // MAX_PAIR_BYTES + 1)


def latency(bench):
    """Latency at a fixed rate"""
    seconds = 5 * bench.seconds
    # With pipelines this deep, a stalled server does not delay the sending of requests.
    load = partial(bench.load, workload="connections", depth=64, seconds=seconds)
    rows = []
    ratio_rows = []

    def through_compaction(system, rate):
        with system:
            if not system.log_files:
                return load(system, rate=rate)

            # The log reaches its limit near the middle of the run.
            size = COMPACTION_BYTES - int(0.6 * seconds * rate * MIN_PAIR_BYTES)
            fill_log(bench, system, bench.size(size))
            sample = load(system, rate=rate)
            if not bench.quick and 0 < size <= system.log_bytes():
                raise BenchmarkError(f"{system.protocol} did not compact its log during the run")
            return sample

    def add_rows(label, results, peer):
        metrics = {"p50": "p50", "p99": "p99", "p99.9": "p999", "CPU per pair": "cpu_per_pair"}
        ours = results["fairlock"]
        theirs = results[peer]
        for name, samples in results.items():
            row = {"Rate": label, "System": name, "Achieved": number(samples.median("rate"))}
            rows.append(row | {h: duration(samples.median(m)) for h, m in metrics.items()})
        cells = {h: ratio_with_range(ours.ratios(theirs, m)) for h, m in metrics.items()}
        ratio_rows.append({"Rate": label, "Ratio to": peer} | cells)

    systems = fairlocks(bench) | {"Redis with AOF": RedisAof(), "Redis": Redis()}
    for rate in [5000, 10_000, 20_000]:
        results = bench.interleave(rate, systems, partial(through_compaction, rate=rate))
        add_rows(f"{rate:,}", results, "Redis with AOF")

    with running(raft_clusters(bench)) as systems:
        results = bench.interleave("Raft", systems, partial(load, rate=1000, core=None))
    add_rows("1,000, Raft mode", results, "etcd")

    yield table(rows)
    yield table(ratio_rows)


def instructions(bench):
    """Instructions per pair"""
    if not shutil.which("valgrind"):
        raise BenchmarkError("valgrind is not installed")

    def sample(build, workload):
        with Callgrind(build) as system:
            pairs = bench.load(system, workload, pairs=bench.size(50_000))["pairs"]
            return {"instructions": system.stop_and_count() / pairs}

    rows = []
    for workload in ["connections", "pipelined"]:
        results = bench.interleave(workload, bench.builds, partial(sample, workload=workload))
        cells = {name: with_range(s.values("instructions")) for name, s in results.items()}
        if baseline := results.get("Baseline"):
            cells["Ratio"] = ratio_with_range(results["fairlock"].ratios(baseline, "instructions"))
        rows.append({"Workload": f"`{workload}`"} | cells)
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
    factories = {n: partial(Fairlock, build, *LARGE_BUDGET) for n, build in bench.builds.items()}
    rows = []

    def add_row(workload, label, cell, others=None, **options):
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
def libraries(bench, language, peers, raft=False, processes=1, delay=0):
    """Starts fairlock's client and its peers in one language, each with its own servers."""
    layout = THREE_NODES if raft else {"cores": [None]}
    arguments = ["--cluster-mode", "raft"] if raft else []
    subjects = {
        name: (build, "fairlock", Fairlock(build, *arguments, **layout))
        for name, build in bench.builds.items()
        if build.has(language)
    }
    for peer in peers:
        label, server = PEERS[peer]
        subjects[label] = bench.builds["fairlock"], peer, server(**layout)

    with ExitStack() as stack:

        def start(build, library, system):
            stack.enter_context(system)
            if delay:
                system = stack.enter_context(Proxy(bench.generator, system, delay))
            return stack.enter_context(Workers(build, language, library, system, processes))

        yield {name: start(*subject) for name, subject in subjects.items()}


def compare_clients(bench, language, peers, workloads, **options):
    """Yields a label, a peer and their results. `workloads` maps labels to numbers of tasks."""
    if language not in bench.languages:
        return
    warm_up = 0 if bench.quick else WARM_UP[language]
    with libraries(bench, language, peers, **options) as subjects:
        for workers in subjects.values():
            workers.pairs(64, warm_up)
            workers.pairs(1, warm_up / 4)

        for label, tasks in workloads.items():
            results = bench.interleave(label, subjects, lambda w: w.pairs(tasks, bench.seconds))
            ours = {name: results[name] for name in bench.builds if name in results}
            for name, _ in map(PEERS.get, peers):
                yield label, name, ours | {"Peer": results[name]}


def client_table(bench, comparisons):
    return table(
        [
            {"Client": label, "Compared with": peer}
            | rates(results)
            | ratios(bench, results, "Peer")
            for label, peer, results in comparisons
        ]
    )


def clients(bench):
    """Clients"""
    comparisons = []
    for language, peers, one, many in REDIS_CLIENTS:
        comparisons += compare_clients(bench, language, peers, {one: 1, many: 64})

    # ZooKeeper acknowledges a lock once a majority has it on disk, and so does only Raft mode.
    workloads = {"Java in Raft mode, one thread": 1, "Java in Raft mode, 64 threads": 64}
    comparisons += compare_clients(bench, "java", ["curator"], workloads, raft=True)
    yield client_table(bench, comparisons)


def network(bench):
    """Clients with added round-trip time"""

    def round_trip(proxy):
        direct = bench.load(proxy.server, "single", core=None)["p50"]
        delayed = bench.load(proxy, "single", core=None)["p50"]
        return {"added": delayed - direct}

    servers = fairlocks(bench, cores=[None]) | {"Redis": Redis(cores=[None])}
    proxies = {name: Proxy(bench.generator, server, DELAY) for name, server in servers.items()}
    with running(servers), running(proxies):
        results = bench.interleave("round trip", proxies, round_trip)
    added = {name: duration(samples.median("added")) for name, samples in results.items()}
    yield table([{"Measurement": "Added round-trip time"} | added])

    comparisons = []
    for language, peers, one, _ in REDIS_CLIENTS:
        comparisons += compare_clients(bench, language, peers, {one: 1}, delay=DELAY)
    for label, _, results in comparisons:
        # A client could follow a redirect to the server's own address.
        if any(min(samples.values("p50")) < 2 * DELAY for samples in results.values()):
            raise BenchmarkError(f"a pair took less than two round trips: {label}")
    yield client_table(bench, comparisons)


def contention(bench):
    """Contention"""
    rows = []
    waits = {}
    # A wait can hardly be longer than its round, and the unfair locks starve a client for seconds.
    seconds = 3 * bench.seconds

    for language, heading, peers in [
        ("python", "Python", ["postgresql", "python-redis-lock", "redis-py"]),
        ("node", "Node.js", ["redis-semaphore"]),
        ("go", "Go", ["redsync"]),
        ("java", "Java", ["redisson-fair", "redisson"]),
    ]:
        if language not in bench.languages:
            continue

        # Eight JVMs would spend the run compiling, so one JVM has all the clients.
        processes = 1 if language == "java" else CONTENDERS
        with libraries(bench, language, peers, processes=processes) as subjects:
            for workers in subjects.values():
                if language == "java" and not bench.quick:
                    # A contended key yields too few calls to trigger the optimizing compiler.
                    workers.pairs(64, WARM_UP[language] * 0.75)
                workers.contend(seconds / 3)
            results = bench.interleave(
                f"{heading} contention", subjects, lambda w: w.contend(seconds)
            )

        for name, samples in results.items():
            p50 = samples.median("p50")
            p99 = samples.median("p99")
            longest = max(samples.values("max"))
            if name != "Baseline":
                waits.setdefault(heading, {})[name.replace("`", "")] = p50, p99, longest
            rows.append(
                {
                    "Language": heading,
                    "Lock": name,
                    "Grants per second": with_range(samples.values("rate")),
                    "Median wait": duration(p50),
                    "p99 wait": with_range(samples.values("p99"), duration),
                    "Longest wait": duration(longest),
                    "Most / fewest grants": number(samples.median("spread"), 2),
                }
            )

    image = waits_chart(waits)
    if not bench.quick and bench.languages == list(LANGUAGES):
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
        # Each of many connections completes only a few pairs per second.
        seconds = bench.seconds * (2 if count > 1000 else 1)
        with Fairlock(build) as system:
            return bench.load(system, "connections", connections=count, seconds=seconds)

    counts = {count: count for count in map(bench.size, [1, 100, 10_000])}
    yield scaling_table("Connections", bench.interleave("connections", counts, with_connections))

    sizes = map(bench.size, [1000, 1_000_000])
    with running({size: Fairlock(build, *LARGE_BUDGET) for size in sizes}) as systems:
        for size, system in systems.items():
            bench.load(system, "held", count=size)
        # With a million keys, a cycle of compaction takes seconds. A round must span several.
        sample = partial(bench.load, workload="pipelined", seconds=8 * bench.seconds)
        results = bench.interleave("held keys", systems, sample)
    yield scaling_table("Held keys", results)


SECTIONS = {
    s.__name__: s
    for s in [server, latency, instructions, raft, memory, clients, network, contention, scaling]
}
