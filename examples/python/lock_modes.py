"""Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md)."""

import fairlock

client = fairlock.Client()

with client.lock("document", shared=True), client.acquire("document", shared=True):
    writer = client.try_acquire("document")
    print("two readers, writer admitted:", "yes" if writer else "no")

with client.semaphore("gpu", limit=2), client.acquire("gpu", limit=2):
    third = client.try_acquire("gpu", limit=2)
    print("two permits, third admitted:", "yes" if third else "no")

with client.semaphore("memory", limit=8, weight=6):
    print("permits in use:", client.inspect("memory").held_weight)

with client.lock_all(["account:7", "account:3"], wait=5) as locks:
    for key in ("account:3", "account:7"):
        print(f"locked {key} with token {locks.token_for(key)}")
