"""Elects a leader. The other candidates wait, and take over in the order of their campaigns.

The client renews the lease in the background, so a leader can stay for longer than one lease.
A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
"""

import asyncio
import contextlib
import signal

import fairlock


async def campaign(election: fairlock.AsyncElection, name: str, steps: int) -> None:
    # If the leader crashes, the next candidate takes over when the lease expires.
    try:
        async with election.campaign(name, lease=10) as leadership:
            print(f"{name} is the leader")
            for _ in range(steps):
                leadership.check()  # Raises LockLost.
                await asyncio.sleep(0.05)  # One step of the leader's work.
            print(f"{name} steps down")
    except fairlock.LockLost as error:
        print(f"{name} lost the leadership: {error.reason}")


async def elect() -> None:
    async with fairlock.AsyncClient() as client:
        election = client.election("leader")
        alpha = asyncio.create_task(campaign(election, "alpha", 25))
        # Let alpha win, so that the output is deterministic.
        try:
            async for leader in election.observe():
                if leader is not None and leader.value == "alpha":
                    break
            await asyncio.gather(alpha, campaign(election, "beta", 1))
        finally:
            # Only leaving the campaign's block resigns.
            alpha.cancel()
            await asyncio.wait([alpha])


async def main() -> None:
    task = asyncio.create_task(elect())
    # By default SIGTERM kills the process, which leaves no leader until the lease expires.
    # Cancellation leaves the campaign's block, which resigns.
    for stop in signal.SIGTERM, signal.SIGINT:
        asyncio.get_running_loop().add_signal_handler(stop, task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await task


asyncio.run(main())
