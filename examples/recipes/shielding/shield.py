"""Keeps cancellation from releasing a lock while its work is still in flight."""

import asyncio

import fairlock

client = fairlock.AsyncClient()
running = set()  # The event loop holds only weak references to tasks.


async def run_shielded(key, work):
    """Await work() under the lock. If the caller is cancelled, the work continues."""

    async def scope():
        async with client.lock(key, wait=5):
            return await work()

    task = asyncio.create_task(scope())
    running.add(task)
    task.add_done_callback(running.discard)
    return await asyncio.shield(task)
