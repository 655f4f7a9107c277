"""The sections of docs/performance.md. Each function yields blocks of Markdown."""

import shutil
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import median

from builds import LANGUAGES, ROOT
from report import (
    duration,
    mebibytes,
    number,
    percent,
    ratio_with_range,
    table,
    throughput_chart,
    waits_chart,
    with_range,
)
from systems import (
    LOAD_CORE,
    SERVER_CORE,
    BenchmarkError,
    Callgrind,
    Echo,
    Etcd,
    Fairlock,
    PostgreSQL,
    Proxy,
    Redis,
    RedisAof,
    RedisLua,
    Valkey,
    ZooKeeper,
    cpu_seconds,
)
from workers import CONTENDERS, WARM_UP, Workers

THROUGHPUT_CHART, WAITS_CHART = ROOT / "docs/throughput.svg", ROOT / "docs/waits.svg"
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
# A limit, not an allocation. Ten million locks are charged 14 GB, but use far less.
LARGE_BUDGET = ("--max-memory", "20GiB")


@contextmanager
def running(systems):
    with ExitStack() as stack:
        for system in systems.values():
            stack.enter_context(system)
        yield systems


def fairlocks(bench, *arguments, **options):
    return {name: Fairlock(build, *arguments, **options) for name, build in bench.builds.items()}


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
    peers = {
        "Redis": Redis(),
        "Valkey": Valkey(),
        "Redis, AOF": RedisAof(),
        "Redis, Lua": RedisLua(),
        "Echo server": Echo(bench.generator),
    }
    default, sleeping = fairlocks(bench), fairlocks(bench, "--busy-poll", "off")
    cases = {
        "1 connection": (default, {"workload": "single"}),
        "1 connection, no polling": (sleeping, {"workload": "single"}),
        "64 connections": (default, {"workload": "connections"}),
        "Pipelined": (default, {"workload": "pipelined"}),
        "Pipelined, 45-byte keys": (default, {"workload": "pipelined", "key_bytes": 45}),
    }

    def contend(system):
        # Passing a lock on takes at least one round trip, so the limit is that of one connection.
        options = {"connections": 1} if system.protocol == "echo" else {}
        return bench.load(system, "hot-key", **options)

    with running(default), running(sleeping), running(peers):
        measured = {
            label: bench.interleave(label, ours | peers, partial(bench.load, **options))
            for label, (ours, options) in cases.items()
        }
        # Redis has no queue, so its result would depend only on the retry interval.
        subjects = default | {"Echo server": peers["Echo server"]}
        hot_key = measured["Hot key"] = bench.interleave("Hot key", subjects, contend)

    def faster_peer(results):
        ratios = {peer: results["fairlock"].ratios(results[peer]) for peer in ["Redis", "Valkey"]}
        return min(ratios.items(), key=lambda item: median(item[1]))

    image = throughput_chart({label: faster_peer(measured[label]) for label in cases})
    if not bench.quick:
        THROUGHPUT_CHART.write_text(image)
    yield f"![The table's ratios to the faster of Redis and Valkey]({THROUGHPUT_CHART.name})"

    def ratio_row(label, results):
        row = {"Workload": label, "fairlock": number(results["fairlock"].median("rate"))}
        for name, samples in results.items():
            if name != "fairlock":
                row[f"Ratio to {name}"] = ratio_with_range(results["fairlock"].ratios(samples))
        return row

    yield table([ratio_row(label, results) for label, results in measured.items()])
    yield table([{"Pairs per second": label} | rates(r) for label, r in measured.items()])
    heading = "CPU use: server / load generator"
    yield table([{heading: label} | cpu_use(results) for label, results in measured.items()])
    fairness = {name: f"{max(hot_key[name].values('unfairness')):.3f}" for name in bench.builds}
    yield table([{"Hot key": "Most grants of a client, over the fewest"} | fairness])


def instructions(bench):
    """Instructions per pair"""
    if not shutil.which("valgrind"):
        raise BenchmarkError("valgrind is not installed")

    def sample(build, workload):
        # Polling would add instructions in proportion to the time spent waiting.
        with Callgrind(build, "--busy-poll", "off") as system:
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


def replication(bench):
    """Replication"""
    # The standbys share the generator's core, which leaves the active node idle at times. With
    # `busy_poll`, that time would count as work.
    arguments = ("--busy-poll", "off")
    layouts = {
        "alone": fairlocks(bench, *arguments),
        "cluster": fairlocks(bench, *arguments, size=3, cores=[SERVER_CORE, LOAD_CORE, LOAD_CORE]),
    }
    systems = {f"{name} {kind}": layouts[kind][name] for name in bench.builds for kind in layouts}
    with running(systems):
        results = bench.interleave("replication", systems, lambda s: bench.load(s, "pipelined"))

    def row(label, cell):
        cells = {n: cell(results[f"{n} alone"], results[f"{n} cluster"]) for n in bench.builds}
        return {"`pipelined`": label} | cells

    def cost(samples):
        return f"{number(samples.median('cpu_per_pair'))} µs"

    yield table(
        [
            row("CPU time per pair, single node", lambda alone, _: cost(alone)),
            row("CPU time per pair, active node with two standbys", lambda _, both: cost(both)),
            row("Ratio", lambda alone, both: ratio_with_range(both.ratios(alone, "cpu_per_pair"))),
            row("Pairs per second with two standbys", lambda _, both: number(both.median("rate"))),
        ]
    )


def raft(bench):
    """Raft mode"""
    rate_rows, cpu_rows, measured = [], [], {}
    layout = {"size": 3, "cores": [None] * 3}
    systems = fairlocks(bench, "--cluster-mode", "raft", **layout) | {"etcd": Etcd(**layout)}
    with running(systems):
        for workload in ["single", "connections", "pipelined", "hot-key"]:
            label, sample = f"`{workload}`", partial(bench.load, workload=workload, core=None)
            results = measured[workload] = bench.interleave(f"Raft {label}", systems, sample)
            rate_rows.append({"Workload": label} | rates(results) | ratios(bench, results, "etcd"))
            cpu_rows.append({"CPU use: leader / load generator": label} | cpu_use(results))
    written = {
        name: f"{number(samples.median('written_per_pair') / 1000, 2)} KB"
        for name, samples in measured["single"].items()
    }
    yield table(rate_rows)
    yield table(cpu_rows)
    yield table([{"Disk writes in `single`": "Per node and pair"} | written])


def memory(bench):
    """Memory and timers"""
    factories = {n: partial(Fairlock, build, *LARGE_BUDGET) for n, build in bench.builds.items()}
    peers, rows = {"Redis": Redis, "Valkey": Valkey}, []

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

    keys, waiters, leases = map(bench.size, [1_000_000, 10_000, 100_000])
    for key_bytes in [20, 45]:
        label = f"Memory per lock, with {keys:,} {key_bytes}-byte keys"
        add_row("held", label, size, peers, count=keys, key_bytes=key_bytes)
    add_row("queue", "Memory per waiter on a shared connection", size, count=waiters)
    label = "Memory per waiter with its own connection"
    add_row("queue", label, size, count=waiters, connections=waiters)
    add_row("expiry", f"Delay when {leases:,} leases expire together", delay, count=leases)

    with running(fairlocks(bench) | {name: peer() for name, peer in peers.items()}) as systems:
        time.sleep(bench.seconds)
        before = {name: cpu_seconds(system.processes[0]) for name, system in systems.items()}
        time.sleep(seconds := 10 * bench.seconds)
        idle = {
            name: f"{(cpu_seconds(system.processes[0]) - before[name]) / seconds:.3%}"
            for name, system in systems.items()
        }
    rows.append({"Workload": "", "Measurement": "CPU use of an idle node"} | idle)
    yield table(rows)


@contextmanager
def libraries(bench, language, peers, raft=False, processes=1, delay=0):
    """Starts fairlock's client and its peers in one language, each with its own servers."""
    layout = {"size": 3, "cores": [None] * 3} if raft else {"cores": [None]}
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


def client_tables(bench, comparisons):
    rate_rows, cost_rows = [], []
    for label, peer, results in comparisons:
        row = {"Client": label, "Compared with": peer}
        rate_rows.append(row | rates(results) | ratios(bench, results, "Peer"))
        costs = {
            name: f"{duration(s.median('p99'))} / {duration(s.median('cpu_per_pair'))}"
            for name, s in results.items()
        }
        cost_rows.append(row | costs)
    yield table(rate_rows)
    yield "Per pair: p99 latency / client's CPU time"
    yield table(cost_rows)


def clients(bench):
    """Clients"""
    comparisons = []
    for language, peers, one, many in REDIS_CLIENTS:
        comparisons += compare_clients(bench, language, peers, {one: 1, many: 64})
    # ZooKeeper acknowledges a lock once a majority has it on disk, and so does only Raft mode.
    workloads = {"Java in Raft mode, one thread": 1, "Java in Raft mode, 64 threads": 64}
    comparisons += compare_clients(bench, "java", ["curator"], workloads, raft=True)
    yield from client_tables(bench, comparisons)


def network(bench):
    """Clients with added round-trip time"""

    def round_trip(proxy):
        direct, delayed = (bench.load(s, "single", core=None)["p50"] for s in [proxy.server, proxy])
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
    yield from client_tables(bench, comparisons)


def contention(bench):
    """Contention"""
    rows, waits = [], {}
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
            p50, p99, longest = (
                samples.median("p50"),
                samples.median("p99"),
                max(samples.values("max")),
            )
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
                    "Slowest request": duration(max(samples.values("max"))),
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

    counts = {count: count for count in map(bench.size, [1, 10, 100, 1000, 10_000])}
    yield scaling_table("Connections", bench.interleave("connections", counts, with_connections))

    sizes = map(bench.size, [1000, 10_000, 100_000, 1_000_000, 10_000_000])
    with running({size: Fairlock(build, *LARGE_BUDGET) for size in sizes}) as systems:
        for size, system in systems.items():
            bench.load(system, "held", count=size)
        results = bench.interleave("held keys", systems, partial(bench.load, workload="pipelined"))
    yield scaling_table("Held keys", results)


SECTIONS = {
    s.__name__: s
    for s in [
        server,
        instructions,
        replication,
        raft,
        memory,
        clients,
        network,
        contention,
        scaling,
    ]
}
