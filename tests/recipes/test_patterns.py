"""The recipes that need no framework: tenants, takeovers, rate limits and shielded tasks."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fairlock.dbapi import fenced
from harness import eventually, import_recipe


def test_tenants_share_one_fence_table(client, db):
    """The tenants' schemas have no fence table, so `fenced` must find the one in `public`."""
    tenants = "anna", "ben"
    with client.lock("nightly") as lock:
        for tenant in tenants:
            db.execute(f"CREATE SCHEMA {tenant}")
            db.execute(f"SET search_path = {tenant}, public")
            with fenced(db, lock):
                db.execute("CREATE TABLE reports AS SELECT current_schema AS tenant")

    for tenant in tenants:
        assert db.execute(f"SELECT tenant FROM {tenant}.reports").fetchone() == (tenant,)
        db.execute(f"DROP SCHEMA {tenant} CASCADE")


def test_takeover_deposes_the_holder_and_keeps_the_queue(sandbox, client, monkeypatch):
    takeover = import_recipe("takeover", sandbox, monkeypatch)
    with takeover.client, ThreadPoolExecutor(1) as pool:
        takeover.take_over("session").release()  # The key is free.

        # The first renewal is minutes away, so only a notification can report the loss.
        former = client.acquire("session", lease=3600, keep_alive=True, value="former")
        waiter = pool.submit(client.acquire, "session", wait=60)
        eventually(lambda: client.inspect("session").waiters == 1)

        with takeover.take_over("session") as lock:
            assert lock.token > former.token
            assert former.wait_lost(timeout=60) == "taken"
            former.release()
            state = client.inspect("session")
            assert (state.token, state.value, state.waiters) == (lock.token, "former", 1)
        waiter.result().release()


def test_rate_limit_allows_at_most_ten_calls_per_second(sandbox, client, monkeypatch):
    rate_limit = import_recipe("rate_limit", sandbox, monkeypatch)
    start = time.monotonic()

    def call(address):
        assert rate_limit.geocode(address) == f"coordinates of {address}"
        return time.monotonic() - start

    with rate_limit.client, ThreadPoolExecutor(15) as pool:
        times = sorted(pool.map(call, range(30)))

    # The recipe allows 10 calls per second, so each group of ten starts a second later.
    assert all(elapsed > index // 10 - 0.01 for index, elapsed in enumerate(times))
    # The last group is due after 2 s. The rest is a margin for a busy machine.
    assert times[-1] < 10


@pytest.mark.parametrize("shielded", [True, False], ids=["shielded", "control"])
def test_shield_holds_the_lock_until_the_work_ends(sandbox, client, monkeypatch, shielded):
    shield = import_recipe("shield", sandbox, monkeypatch)
    if not shielded:
        monkeypatch.setattr(asyncio, "shield", lambda task: task)

    async def main():
        started = asyncio.Event()
        finish = asyncio.Event()

        async def work():
            started.set()
            await finish.wait()

        async with shield.client:
            caller = asyncio.create_task(shield.run_shielded("report", work))
            await started.wait()

            caller.cancel()
            await asyncio.wait([caller])
            assert caller.cancelled()
            assert await shield.client.locked("report") == shielded

            finish.set()
            await asyncio.gather(*shield.running, return_exceptions=True)
            assert not await shield.client.locked("report")

    asyncio.run(main())
