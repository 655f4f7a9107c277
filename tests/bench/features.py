"""The `features` section, which times each feature through each interface."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import NamedTuple

from fixtures import UNPINNED, Relayed, WithTls, WithUsers, hold, populate, secret, waiting
from interfaces import CLIENT_LANGUAGES, AdminPort, Case, Command, Flock, Interface, Library, Link
from measure import Bench, Samples
from report import duration, number, table
from sections import THREE_NODES
from systems import Fairlock, Proxy, Redis, System

FEATURES = {
    "lock": "Plain lock",
    "try": "Try-lock",
    "refused": "Refused try-lock",
    "shared": "Shared lock",
    "permit": "Permit",
    "campaign": "Campaign and resign",
    "leader": "`leader`",
    "observe": "Observe a campaign",
    "inspect": "`inspect`",
    "status": "`status`",
    "renew": "Acquire, renew, release",
    "attach": "Acquire, detach, attach, release",
    "evict": "Acquire, evict, release",
    "force": "Acquire, force a release",
    "connect": "New client, lock, close",
    "set": "Lock set",
    "nested": "Nested scopes",
    "list": "List keys by prefix",
    "holders": "List a key's holders",
    "force-prefix": "Force releases by prefix, two readers per key",
    "evict-prefix": "Evict by prefix, two readers per key",
}
SIZED = {"set", "nested", "list", "holders", "force-prefix", "evict-prefix"}
LIBRARY_FEATURES = [f for f in FEATURES if f not in {"status", "force-prefix", "evict-prefix"}]
COMMAND_FEATURES = [f for f in FEATURES if f not in {"observe", "attach", "connect", "nested"}]
REDISSON_FEATURES = ["lock", "try", "refused", "shared", "permit", "inspect", "set"]
FLOCK_FEATURES = ["lock", "try", "shared"]
ADMIN_PATHS = [
    *("/readyz", "/metrics", "/status.json", "/users.json"),
    *("/locks.json", "/holders.json", "/waiters.json"),
]
# The other servers, and the features whose cost they change.
VARIANTS = {
    "as a user with limits": ["lock", "connect"],
    "TLS with the system's CAs": ["lock", "connect"],
    "one standby": ["lock"],
    "one standby, relayed": ["lock"],
    "Raft mode": ["lock", "refused", "leader", "inspect", "set"],
}

# The limits of the product, for the rows of one reply and for the keys of one lock set.
MAX_SIZE = 100_000
MAX_SET_KEYS = 1024
# Forwarding and the timer's slack bring the added round-trip time to about 1 ms.
MILLISECOND_DELAY = 850
# There are hundreds of cases, so a sample lasts this fraction of `--seconds`.
SAMPLE_FRACTION = 0.05
WORST_ROWS = 20


class Row(NamedTuple):
    """One feature of one interface. `delayed` is the same case over the slow link."""

    label: str
    direct: Case
    delayed: Case | None = None

    def cases(self) -> dict[str, Case]:
        """Returns the cases by the names under which they are logged."""
        cases = {self.label: self.direct}
        if self.delayed:
            cases[f"{self.label}, 1 ms away"] = self.delayed
        return cases


class Measured(NamedTuple):
    """The samples of an interface's rows. The first row is the plain lock."""

    heading: str
    rows: list[Row]
    samples: dict[Case, Samples]

    def to_plain_lock(self, row: Row) -> float:
        plain = self.rows[0]
        return median(self.samples[row.direct].ratios(self.samples[plain.direct], "time"))


def feature_rows(
    bench: Bench, names: list[str], direct: Link, delayed: Link | None, variant: str = ""
) -> list[Row]:
    rows = []
    for name in names:
        sizes = bench.sizes if name in SIZED else [1]
        if name == "set":
            sizes = sorted({min(size, MAX_SET_KEYS) for size in sizes})

        for size in sizes:
            label = FEATURES[name]
            if name in SIZED:
                label += f" ({size:,})"
            if variant:
                label += f", {variant}"
            rows.append(Row(label, Case(direct, name, size), delayed and Case(delayed, name, size)))
    return rows


def measure(bench: Bench, heading: str, interface: Interface, rows: list[Row]) -> Measured:
    cases = {name: case for row in rows for name, case in row.cases().items()}

    # The first call on a link connects, and may first wait for a relay.
    first_cases = {case.link: case for case in reversed(cases.values())}
    for case in first_cases.values():
        interface.sample(case, 0)

    warm_up = 0 if bench.quick else interface.warm_up
    if warm_up:
        for row in rows:
            interface.sample(row.direct, warm_up / len(rows))

    sample = partial(interface.sample, seconds=SAMPLE_FRACTION * bench.seconds)
    results = bench.interleave(heading, cases, sample)
    return Measured(heading, rows, {case: results[name] for name, case in cases.items()})


def interface_table(measured: Measured, peer: Measured | None = None) -> str:
    """The peer's columns compare the rows that have the same label."""
    plain = measured.rows[0]
    peer_rows = {row.label: row for row in peer.rows} if peer else {}

    def cells(row: Row) -> dict[str, str]:
        direct = measured.samples[row.direct]
        result = {
            measured.heading: row.label,
            "Time": duration(direct.median("time")),
            "To plain lock": number(measured.to_plain_lock(row), 2),
            "Client CPU": duration(direct.median("client_cpu")),
            "Server CPU": duration(direct.median("server_cpu")),
        }
        if row.delayed:
            delayed = measured.samples[row.delayed]
            ratios = delayed.ratios(measured.samples[plain.delayed], "time")
            result["Round trips"] = f"{delayed.median('round_trips'):,.0f}"
            result["1 ms away"] = duration(delayed.median("time"))
            result["To plain lock, 1 ms away"] = number(median(ratios), 2)
        return result

    def peer_cells(row: Row) -> dict[str, str]:
        def ratio(ours: Case, theirs: Case) -> str:
            time = measured.samples[ours].median("time")
            return number(time / peer.samples[theirs].median("time"), 2)

        other = peer_rows.get(row.label)
        if other is None:
            return {}
        result = {f"To {peer.heading}": ratio(row.direct, other.direct)}
        if other.delayed:
            result[f"To {peer.heading}, 1 ms away"] = ratio(row.delayed, other.delayed)
        return result

    return table([cells(row) | peer_cells(row) for row in measured.rows], missing="")


def worst_table(interfaces: list[Measured]) -> str:
    """Ranks the rows by their time per key, holder or user."""
    costs = [
        (measured.to_plain_lock(row) / row.direct.size, measured.heading, row.label)
        for measured in interfaces
        for row in measured.rows
        # Connecting and replication are expected to cost several locks, and would fill the table.
        if row.direct.feature != "connect" and row.direct.link.system.size == 1
    ]
    return table(
        [
            {
                "Slowest features": label,
                "Interface": heading,
                "Plain locks per key": number(cost, 2),
            }
            for cost, heading, label in sorted(costs, reverse=True)[:WORST_ROWS]
        ]
    )


def start_links(bench: Bench, stack: ExitStack, system: System) -> tuple[Link, Link]:
    """Starts a system and its proxy, and returns the direct and the delayed link."""
    stack.enter_context(system)
    proxy = stack.enter_context(Proxy(bench.generator, system, MILLISECOND_DELAY))
    return Link.to(system), Link.to(system, proxy)


def start_variants(bench: Bench, stack: ExitStack, tls: WithTls) -> dict[str, Link]:
    """Returns a link for each of `VARIANTS`."""
    build = bench.builds["fairlock"]
    users = stack.enter_context(WithUsers(build, count=1))
    cluster = stack.enter_context(Relayed(build))
    direct_cluster = stack.enter_context(Fairlock(build, size=2, cores=[None] * 2))
    raft = stack.enter_context(Fairlock(build, "--cluster-mode", "raft", **THREE_NODES))
    populate(raft.leader().address, sizes=[])

    login = secret(users.users[0])
    return {
        "as a user with limits": Link(f"fairlock://{login}@{users.addresses[0]}", users),
        "TLS with the system's CAs": Link(f"fairlocks://{tls.addresses[0]}", tls),
        "one standby": Link.to(direct_cluster),
        "one standby, relayed": Link(f"fairlock://{cluster.addresses[1]}", cluster),
        "Raft mode": Link(f"fairlock://{','.join(raft.addresses)}", raft),
    }


def measure_redisson(bench: Bench) -> Measured:
    with ExitStack() as stack:
        direct, delayed = start_links(bench, stack, Redis(**UNPINNED))
        library = stack.enter_context(Library(bench.builds["fairlock"], "Java"))
        rows = feature_rows(bench, REDISSON_FEATURES, direct, delayed)
        return measure(bench, "Redisson", library, rows)


def measure_admin_port(bench: Bench) -> Measured:
    """Each size has a server with that many users, listed keys, readers of one key and waiters."""
    with ExitStack() as stack:

        def links(server: WithUsers, address: str) -> tuple[Link, Link]:
            proxy = stack.enter_context(Proxy(bench.generator, server, MILLISECOND_DELAY, address))
            return Link(address, server), Link(proxy.addresses[0], server, proxy)

        rows = []
        for size in bench.sizes:
            server = stack.enter_context(WithUsers(bench.builds["fairlock"], size))
            address = server.addresses[0]
            populate(address, [size], server.users[0])
            stack.enter_context(waiting(address, size, server.users[0]))
            for user in server.users:
                hold(address, [user], user=user)

            if not rows:
                rows += feature_rows(bench, ["lock"], *links(server, address))
            direct, delayed = links(server, server.admin_address)
            for path in ADMIN_PATHS:
                label = f"`{path}` ({size:,})"
                rows.append(Row(label, Case(direct, path, size), Case(delayed, path, size)))

        return measure(bench, "Admin port", AdminPort(), rows)


def features(bench: Bench) -> Iterator[str]:
    """Features"""
    build = bench.builds["fairlock"]
    yield (
        "Each row is the cost of one repetition. A number after a feature counts its keys, holders"
        " or users. Ratios compare times, so lower is better. Server CPU is that of all nodes."
    )

    interfaces = []
    with ExitStack() as stack:
        direct, delayed = start_links(bench, stack, Fairlock(build, **UNPINNED))
        populate(direct.system.leader().address, bench.sizes)
        tls = stack.enter_context(WithTls(build))
        variants = start_variants(bench, stack, tls)
        variables = {"SSL_CERT_FILE": str(tls.ca_bundle)}

        def rows_for(names: list[str]) -> list[Row]:
            rows = feature_rows(bench, names, direct, delayed)
            for variant, link in variants.items():
                supported = [name for name in VARIANTS[variant] if name in names]
                rows += feature_rows(bench, supported, link, None, variant)
            return rows

        for label, language in CLIENT_LANGUAGES.items():
            if language not in bench.languages:
                continue
            with Library(build, label, variables) as library:
                measured = measure(bench, label, library, rows_for(LIBRARY_FEATURES))
            peer = measure_redisson(bench) if language == "java" else None
            interfaces.append(measured)
            yield interface_table(measured, peer)

        measured = measure(bench, "Command", Command(build, variables), rows_for(COMMAND_FEATURES))
        flock_rows = feature_rows(bench, FLOCK_FEATURES, direct, None)
        flock = measure(bench, "flock", Flock(direct.system.directory), flock_rows)
        interfaces.append(measured)
        yield interface_table(measured, flock)

    measured = measure_admin_port(bench)
    interfaces.append(measured)
    yield interface_table(measured)
    yield worst_table(interfaces)
