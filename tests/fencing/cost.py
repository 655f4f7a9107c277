"""Measures a fenced transaction against a plain one, with fsync on: tests/fencing/run --cost

Each transaction reads and updates one row, through Python's helper and a DB-API connection.
"""

import contextlib
import statistics
import time

import fairlock
from fairlock.dbapi import fenced
from servers import DATABASES, start_nodes

ROUNDS = 1000


def measure(connection, client):
    """Return the median seconds of each kind. They alternate, so that noise affects all alike."""

    @contextlib.contextmanager
    def plain():
        connection.sql("BEGIN")
        yield
        connection.sql("COMMIT")

    def timed(transaction):
        start = time.perf_counter()
        with transaction:
            balance = connection.sql("SELECT balance FROM account WHERE id = 1")
            connection.sql("UPDATE account SET balance = ? WHERE id = 1", balance + 1)
        return time.perf_counter() - start

    rounds = []
    for _ in range(ROUNDS):
        with client.lock("account:1") as lock:
            transactions = plain(), fenced(connection.raw, lock), fenced(connection.raw, lock)
            rounds.append([timed(transaction) for transaction in transactions])
    return map(statistics.median, zip(*rounds, strict=True))


print("| Database | Plain | A grant's first fenced | Later ones |\n|---|---|---|---|")
for kind in DATABASES.values():
    with contextlib.ExitStack() as cleanup:
        address = start_nodes(cleanup, 2)[0]
        client = cleanup.enter_context(fairlock.Client(address))
        plain, first, later = measure(kind(cleanup, fsync=True).admin, client)
    ratios = f"{first / plain:.1f}× | {later / plain:.1f}×"
    print(f"| {kind.__name__} | {plain * 1000:.2f} ms | {ratios} |")
