"""Holds a fairlock lock and a redis-py lock during a migration (docs/migration.md)."""

import time
from contextlib import contextmanager


@contextmanager
def both_locks(client, redis, key, *, timeout, wait, **options):
    deadline = time.monotonic() + wait
    with (
        client.lock(key, deadline=deadline, **options) as lock,
        redis.lock(key, timeout=timeout, blocking_timeout=deadline - time.monotonic()),
    ):
        lock.check()  # It may have been lost during the second wait.
        yield lock
