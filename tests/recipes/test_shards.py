"""The recipe that spreads shards over workers."""

from collections import Counter

import fairlock
from harness import eventually, spawn_python
from shards import SHARDS

# Runs the recipe with a step that holds a file lock, so that an overlap ends the process.
WORKER = """
import asyncio, fcntl, sys, shards

async def process(shard, leadership):
    with open(f"shard-{shard}", "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        print(leadership.token, file=file, flush=True)
        await asyncio.sleep(0.1)

shards.process = process
asyncio.run(shards.main(sys.argv[1]))
"""


def start_workers(sandbox, names):
    (sandbox.home / "worker.py").write_text(WORKER)
    return {name: spawn_python(sandbox, f"worker {name}") for name in names}


def await_spread(sandbox, client, names, counts):
    """Wait until these workers lead so many shards, in any order, and process all of them."""

    def is_processed(shard, leader):
        steps = sandbox.home / f"shard-{shard}"
        return leader and str(leader.token) in steps.read_text()

    def is_spread():
        leaders = [client.election(f"shard:{shard}").leader() for shard in range(SHARDS)]
        if not all(is_processed(shard, leader) for shard, leader in enumerate(leaders)):
            return False
        led = Counter(leader.value for leader in leaders)
        return set(led) == set(names) and sorted(led.values()) == counts

    eventually(is_spread)


def test_shards_follow_workers_that_join_stop_and_crash(sandbox, client):
    workers = start_workers(sandbox, "a")
    await_spread(sandbox, client, "a", [32])

    workers |= start_workers(sandbox, "bcd")
    await_spread(sandbox, client, "abcd", [8, 8, 8, 8])

    workers["a"].terminate()
    assert workers["a"].wait() == 0
    assert client.holders("workers").count == 3, "no lease has had to expire"
    await_spread(sandbox, client, "bcd", [10, 11, 11])

    workers["b"].kill()
    await_spread(sandbox, client, "cd", [16, 16])


def test_worker_recovers_from_lost_locks(sandbox, client):
    start_workers(sandbox, "ab")
    await_spread(sandbox, client, "ab", [16, 16])
    members = {holder.token for holder in client.holders("workers").first}

    client.evict("workers")
    client.evict("shard:0")

    def have_rejoined():
        tokens = {holder.token for holder in client.holders("workers").first}
        return len(tokens) == 2 and tokens.isdisjoint(members)

    eventually(have_rejoined)
    await_spread(sandbox, client, "ab", [16, 16])


def test_shards_are_rebalanced_after_a_failover(sandbox, cluster):
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"], retry_for=30) as client:
        workers = start_workers(sandbox, "ab")
        await_spread(sandbox, client, "ab", [16, 16])

        cluster.kill_active()
        workers |= start_workers(sandbox, "cd")
        await_spread(sandbox, client, "abcd", [8, 8, 8, 8])

    assert [worker.poll() for worker in workers.values()] == [None] * 4
