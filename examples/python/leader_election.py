"""One candidate in an election. Run it with different names in two terminals, and stop the leader
with Ctrl+C: the other candidate takes over.

The client renews the lease in the background, so a leader can stay for longer than one lease.
A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
"""

import asyncio
import contextlib
import signal
import sys

import fairlock


async def campaign(election: fairlock.AsyncElection, name: str) -> None:
    while True:
        try:
            # If the leader crashes, the next candidate takes over when the lease expires.
            async with election.campaign(name, lease=10) as leadership:
                print(f"{name} is the leader", flush=True)
                try:
                    while leadership.held:
                        await asyncio.sleep(0.1)  # One step of the leader's work.
                finally:
                    print(f"{name} steps down", flush=True)
        except fairlock.LockLost, fairlock.StaleToken:
            await asyncio.sleep(1)  # During a partition, the next token can be stale too.


async def main(name: str) -> None:
    async with fairlock.AsyncClient() as client:
        print(f"{name} is a candidate", flush=True)
        task = asyncio.create_task(campaign(client.election("leader"), name))
        # By default SIGTERM kills the process, which leaves no leader until the lease expires.
        # Cancellation leaves the campaign's block, which resigns.
        for stop in signal.SIGTERM, signal.SIGINT:
            asyncio.get_running_loop().add_signal_handler(stop, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await task


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: leader_election.py NAME")
    asyncio.run(main(sys.argv[1]))
