"""Drops duplicates of a message for an hour, but not the retry of one that has failed."""

import logging

import fairlock

client = fairlock.Client()


def handle_once(message_id, handle):
    """Call handle() and return True, or return False if it has already succeeded."""
    with client.lock(f"message:{message_id}", wait=60):
        if client.locked(f"done:{message_id}"):
            return False
        handle()
        try:
            if done := client.try_acquire(f"done:{message_id}", min_hold=3600):
                done.release()  # The key stays held for the hour.
        except fairlock.Error:  # Raising would make the sender repeat the work.
            logging.exception("message %s was handled, but may not be recorded", message_id)
    return True
