"""Runs a scheduled job once, although three workers start it.

The lock keeps the workers from running at the same time, and a completion record makes the
later ones skip the job. If a worker crashes before it writes the record, the next one runs it.
"""

import threading

import fairlock

# The completion record. A real job would store it in a database.
runs = 0


def worker() -> None:
    global runs
    with fairlock.Client() as client, client.lock("nightly-report"):
        if runs == 0:
            print("running the report")
            runs += 1
        else:
            print("report already done, skipping")


workers = [threading.Thread(target=worker) for _ in range(3)]
for thread in workers:
    thread.start()
for thread in workers:
    thread.join()
print(f"runs: {runs}")
