"""Elects a leader: the holder of the lock leads, and the other candidates wait in its queue.

Keep-alive renews the lease in the background, so a leader can stay for longer than one lease.
A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
"""

import asyncio

import fairlock


async def campaign(name: str, steps: int, elected: asyncio.Event) -> None:
    # If the leader crashes, the next candidate takes over when the lease expires.
    async with (
        fairlock.AsyncClient() as client,
        client.lock("leader", lease=1, keep_alive=True) as lock,
    ):
        print(f"{name} is the leader")
        elected.set()
        for _ in range(steps):
            lock.check()  # Raises LockLost.
            await asyncio.sleep(0.05)  # One step of the leader's work.
        print(f"{name} steps down")


async def main() -> None:
    elected = asyncio.Event()

    async def beta() -> None:
        await elected.wait()  # Let alpha win, so that the output is deterministic.
        await campaign("beta", 1, elected)

    await asyncio.gather(campaign("alpha", 25, elected), beta())


asyncio.run(main())
