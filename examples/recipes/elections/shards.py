"""Spreads shards evenly over the running workers. Run with: python shards.py NAME"""

import asyncio
import contextlib
import logging
import signal
import sys

import fairlock

SHARDS = 32


async def process(shard, leadership):
    await asyncio.sleep(0.1)  # One step of the shard's work. Fence its writes with `leadership`.


class Worker:
    def __init__(self, client, name):
        self.client = client
        self.name = name
        self.assigned = range(0)

    async def run(self):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_trying(self.follow_workers))
            for shard in range(SHARDS):
                tasks.create_task(keep_trying(self.serve, shard))

    async def follow_workers(self):
        """Join the workers. Of n workers, each takes every nth shard."""
        async with self.client.lock("workers", shared=True, lease=10, keep_alive=True) as member:
            while member.held:
                # An outage changes no assignment.
                with contextlib.suppress(fairlock.ConnectionFailed):
                    workers = await self.client.holders("workers")
                    tokens = [worker.token for worker in workers.first]  # In token order.
                    if member.token in tokens:
                        self.assigned = range(tokens.index(member.token), SHARDS, len(tokens))
                await asyncio.sleep(1)

    async def serve(self, shard):
        """Process a shard for as long as it is assigned to this worker."""
        if shard not in self.assigned:
            return
        election = self.client.election(f"shard:{shard}")
        async with election.campaign(self.name, lease=10) as leadership:
            while leadership.held and shard in self.assigned:
                await process(shard, leadership)


async def keep_trying(function, *arguments):
    while True:
        try:
            await function(*arguments)
        except (fairlock.LockLost, fairlock.StaleToken, fairlock.ConnectionFailed) as error:
            logging.warning("%s", error)
        await asyncio.sleep(1)


async def main(name):
    async with fairlock.AsyncClient() as client:
        task = asyncio.create_task(Worker(client, name).run())
        # Cancellation resigns from every shard, and leaves the workers.
        for stop in signal.SIGTERM, signal.SIGINT:
            asyncio.get_running_loop().add_signal_handler(stop, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await task


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
