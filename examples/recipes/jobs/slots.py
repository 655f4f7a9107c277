"""Gives each job a number that no other running job has."""

import time
from contextlib import contextmanager

import fairlock

client = fairlock.Client()


@contextmanager
def slot(key, count):
    """Wait for one of `count` slots, and yield its number and its lock."""
    with client.semaphore(key, limit=count):
        while True:
            for number in range(count):
                if lock := client.try_acquire(f"{key}:slot:{number}"):
                    with lock:
                        yield number, lock
                    return
            time.sleep(0.2)  # A dead holder's slot can outlast its permit.


def train(model):
    with slot("gpu", 4) as (number, lock):
        return f"trained {model} on GPU {number} with token {lock.token}"
