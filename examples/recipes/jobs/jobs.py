"""Runs a job unless it is already running."""

import fairlock

client = fairlock.Client()


def run_or_skip(key, job):
    """Call job(lock) and return True, or return False if the key is held."""
    lock = client.try_acquire(key)
    if lock is None:
        print(f"skipped {key}")
        return False
    with lock:
        job(lock)
    return True
