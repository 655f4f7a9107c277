"""Measures a fenced transaction against a plain one, with fsync on: tests/fencing/run --cost

Each transaction reads and updates one row, through Python's helper and a DB-API connection.
A relay stands in for a network: it counts the round trips, and adds 1 ms to each.
"""

import contextlib
import copy
import select
import socket
import statistics
import threading
import time
from urllib.parse import urlsplit

import fairlock
from fairlock.dbapi import fenced
from servers import DATABASES, start_nodes

ROUNDS = 1000
DELAY = 0.001


class Relay:
    """Forwards one connection to a database, and delays each request."""

    def __init__(self, database):
        self.trips = 0
        listener = socket.create_server(("127.0.0.1", 0))
        target = urlsplit(database.url).port
        port = listener.getsockname()[1]
        threading.Thread(target=self.run, args=(listener, target), daemon=True).start()

        remote = copy.copy(database)
        remote.url = database.url.replace(f":{target}/", f":{port}/")
        remote.port = port
        self.connection = remote.connect()

    def run(self, listener, port):
        with listener, listener.accept()[0] as near:
            with socket.create_connection(("127.0.0.1", port)) as far:
                while True:
                    [source, *_] = select.select([near, far], [], [])[0]
                    if not (data := source.recv(65536)):
                        return
                    if source is near:
                        self.trips += 1
                        time.sleep(DELAY)
                    destination = far if source is near else near
                    destination.sendall(data)


def measure(connection, client, clock=time.perf_counter, count=ROUNDS):
    """Return the median cost of each kind. They alternate, so that noise affects all alike."""

    @contextlib.contextmanager
    def plain():
        connection.sql("BEGIN")
        yield
        connection.sql("COMMIT")

    def timed(transaction):
        start = clock()
        with transaction:
            balance = connection.sql("SELECT balance FROM account WHERE id = 1")
            connection.sql("UPDATE account SET balance = ? WHERE id = 1", balance + 1)
        return clock() - start

    rounds = []
    for _ in range(count):
        with client.lock("account:1") as lock:
            transactions = plain(), fenced(connection.raw, lock), fenced(connection.raw, lock)
            rounds.append([timed(transaction) for transaction in transactions])
    return map(statistics.median, zip(*rounds, strict=True))


def report(name, plain, first, later):
    print(f"| {name} | {plain * 1000:.2f} ms | {first / plain:.1f}× | {later / plain:.1f}× |")


print("| Database | Plain | A grant's first fenced | Later ones |\n|---|---|---|---|")
for kind in DATABASES.values():
    with contextlib.ExitStack() as cleanup:
        address = start_nodes(cleanup, 2)[0]
        client = cleanup.enter_context(fairlock.Client(address))
        database = kind(cleanup, fsync=True)
        name = kind.__name__
        report(name, *measure(database.admin, client))

        if database.dialect != "sqlite":
            relay = Relay(database)
            cleanup.callback(relay.connection.close)
            report(f"{name}, 1 ms away", *measure(relay.connection, client))
            trips = measure(relay.connection, client, lambda: relay.trips, count=9)
            print(f"| {name}, round trips | {' | '.join(map(str, trips))} |")
