"""The recipe that shields the work under a lock from cancellation."""

import asyncio

import pytest

from harness import import_recipe


@pytest.mark.parametrize("shielded", [True, False], ids=["shielded", "control"])
def test_shield_holds_the_lock_until_the_work_ends(sandbox, client, monkeypatch, shielded):
    shield = import_recipe("shield", sandbox, monkeypatch)
    # The control case shows that the cancellation would otherwise release the lock.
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
