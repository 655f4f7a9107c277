"""Replaces a transaction that begins with `SELECT pg_advisory_xact_lock(...)`."""

from contextlib import contextmanager

from fairlock.dbapi import fenced


@contextmanager
def locked_transaction(client, db, key):
    # A killed holder blocks the key for up to one lease, so the wait must be longer than that.
    with (
        client.lock(key, lease=10, keep_alive=True, wait=30, raise_on_lost=False) as lock,
        fenced(db, lock),  # Commits before the lock is released.
    ):
        yield
