"""Acquires a lock, prints its fencing token and releases it."""

import fairlock

client = fairlock.Client()
with client.lock("order:42", wait=5) as lock:
    print(f"acquired order:42 with token {lock.token}")
print("released order:42")
