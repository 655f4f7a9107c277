"""Measures a fenced transaction against a plain one, with fsync on: tests/fencing/run --cost

Each transaction reads and updates one row, through Python's helper and a DB-API connection.
A relay stands in for a network: it counts the round trips, and adds 1 ms to each.

A second table compares the check of a large lock set with a bare join that locks the same rows.
"""

import contextlib
import copy
import select
import socket
import statistics
import threading
import time
from typing import NamedTuple
from urllib.parse import urlsplit

import fairlock
from fairlock.dbapi import fenced
from servers import DATABASES, start_nodes

TIMED_ROUNDS = 1000
# The number of round trips hardly varies, so a few rounds are enough to count them.
COUNTED_ROUNDS = 9
# The time that the relay adds to a round trip, in seconds.
DELAY = 0.001
BUFFER_SIZE = 65536
SET_KEYS = 1000
SET_ROUNDS = 50


class Costs(NamedTuple):
    """The cost of each kind of transaction, in seconds or in round trips."""

    plain: float
    first_fenced: float  # Includes the grant's claim.
    later_fenced: float


class Relay:
    """Forwards `connection` to a database. Counts each request as a round trip, and delays it."""

    def __init__(self, database):
        self.trips = 0
        listener = socket.create_server(("127.0.0.1", 0))
        database_port = urlsplit(database.url).port
        threading.Thread(target=self.run, args=(listener, database_port), daemon=True).start()

        # Connect as the database would, but to the relay's port.
        _, relay_port = listener.getsockname()
        relayed = copy.copy(database)
        relayed.url = database.url.replace(f":{database_port}/", f":{relay_port}/")
        relayed.port = relay_port
        self.connection = relayed.connect()

    def run(self, listener, database_port):
        with listener:
            client, _ = listener.accept()
        with client, socket.create_connection(("127.0.0.1", database_port)) as server:
            self.forward(client, server)

    def forward(self, client, server):
        """Copy data in both directions until either side closes its socket."""
        while True:
            readable, _, _ = select.select([client, server], [], [])
            source = readable[0]
            data = source.recv(BUFFER_SIZE)
            if not data:
                return

            if source is client:
                self.trips += 1
                time.sleep(DELAY)
                server.sendall(data)
            else:
                client.sendall(data)


def measure(connection, client, meter=time.perf_counter, rounds=TIMED_ROUNDS):
    """Return the median by which each kind of transaction advances `meter`.

    The kinds alternate, so that noise affects all alike.
    """

    @contextlib.contextmanager
    def plain():
        connection.sql("BEGIN")
        yield
        connection.sql("COMMIT")

    def cost(transaction):
        start = meter()
        with transaction:
            balance = connection.sql("SELECT balance FROM account WHERE id = 1")
            connection.sql("UPDATE account SET balance = ? WHERE id = 1", balance + 1)
        return meter() - start

    plain_costs = []
    first_costs = []
    later_costs = []
    for _ in range(rounds):
        with client.lock("account:1") as lock:
            # Create the context managers outside the measurement.
            first = fenced(connection.raw, lock)
            later = fenced(connection.raw, lock)

            plain_costs.append(cost(plain()))
            first_costs.append(cost(first))
            later_costs.append(cost(later))

    return Costs(
        plain=statistics.median(plain_costs),
        first_fenced=statistics.median(first_costs),
        later_fenced=statistics.median(later_costs),
    )


def print_times(name, times):
    first = times.first_fenced / times.plain
    later = times.later_fenced / times.plain
    print(f"| {name} | {times.plain * 1000:.2f} ms | {first:.1f}× | {later:.1f}× |")


def report(database_type, cleanup):
    """Start a database, and print its rows of the table."""
    # `start_nodes` starts a cluster, but one of its nodes is enough here.
    address, _ = start_nodes(cleanup, 2)
    client = cleanup.enter_context(fairlock.Client(address))
    database = database_type(cleanup, fsync=True)
    name = database_type.__name__
    print_times(name, measure(database.admin, client))

    # SQLite runs in this process, so it has no round trips.
    if database.dialect == "sqlite":
        return

    relay = Relay(database)
    cleanup.callback(relay.connection.close)
    print_times(f"{name}, 1 ms away", measure(relay.connection, client))

    trips = measure(relay.connection, client, meter=lambda: relay.trips, rounds=COUNTED_ROUNDS)
    print(f"| {name}, round trips | {trips.plain} | {trips.first_fenced} | {trips.later_fenced} |")


def bare_join(dialect, lock, keys):
    """Return a query that finds and locks the fence table's rows of a lock set."""
    literal = "decode('{}', 'hex')" if dialect == "postgresql" else "x'{}'"
    rows = ", ".join(f"({literal.format(key.hex())}, {lock.token_for(key)})" for key in keys)

    join = f"JOIN (VALUES {rows}) AS held ON name = column1 AND token = column2"
    match dialect:
        case "postgresql":
            query = f"SELECT 1 FROM fairlock_fence {join} ORDER BY name FOR UPDATE"
        case "mysql":
            query = f"SELECT 1 FROM fairlock_fence WHERE (name, token) IN ({rows}) FOR UPDATE"
        case "sqlite":
            query = f"SELECT 1 FROM fairlock_fence {join}"
    return f"SELECT count(*) FROM ({query}) AS found"


def report_set(database_type, cleanup):
    """Start a database, and print its row of the table for lock sets."""
    server = cleanup.enter_context(fairlock.Server())
    client = cleanup.enter_context(fairlock.Client(server.address))
    database = database_type(cleanup, fsync=True)

    keys = [b"account:%d" % number for number in range(SET_KEYS)]
    with client.lock_all(keys) as lock:
        fence = lock.fence_sql(database.dialect)
        join = bare_join(database.dialect, lock, keys)
    database.sql(fence.claim)
    assert database.sql(join) == SET_KEYS

    def cost(statement):
        start = time.perf_counter()
        database.sql("BEGIN")
        database.sql(statement)
        database.sql("COMMIT")
        return time.perf_counter() - start

    join_costs = []
    check_costs = []
    for number in range(SET_ROUNDS):
        # Each grant has its own statement. The comment keeps a driver from reusing a prepared one.
        join_costs.append(cost(f"{join} -- {number}"))
        check_costs.append(cost(f"{fence.check} -- {number}"))

    join_cost = statistics.median(join_costs)
    ratio = statistics.median(check_costs) / join_cost
    print(f"| {database_type.__name__} | {join_cost * 1000:.2f} ms | {ratio:.1f}× |")


def main():
    print("| Database | Plain | A grant's first fenced | Later ones |")
    print("|---|---|---|---|")
    for database_type in DATABASES.values():
        with contextlib.ExitStack() as cleanup:
            report(database_type, cleanup)

    print()
    print(f"| {SET_KEYS:,} keys | Bare join | Check |")
    print("|---|---|---|")
    for database_type in DATABASES.values():
        with contextlib.ExitStack() as cleanup:
            report_set(database_type, cleanup)


if __name__ == "__main__":
    main()
