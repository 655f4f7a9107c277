"""Replaces the holder of a key without waiting for it."""

import fairlock

client = fairlock.Client()


def take_over(key):
    """Return the lock on an exclusive key, even if another client holds it."""
    token = client.inspect(key).token
    if token is None:
        return client.acquire(key, wait=5)
    return client.attach(key, token)  # Raises LockLost if that token has been released.
