"""Protects a read-modify-write with fencing tokens (docs/fencing.md).

A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
lock and reads the same value. Then both write, the slow one first. The counter must reject that
write, or an increment is lost.
"""

import sqlite3

import fairlock
from fairlock.dbapi import fenced


def read(db: sqlite3.Connection, lock: fairlock.Lock) -> int:
    with fenced(db, lock):  # Claims the key, so earlier holders can no longer write.
        return int(db.execute("SELECT value FROM counter").fetchone()[0])


def write(db: sqlite3.Connection, lock: fairlock.Lock, value: int) -> bool:
    try:
        with fenced(db, lock):
            db.execute("UPDATE counter SET value = ?", [value])
    except fairlock.StaleToken:
        return False
    return True


db = sqlite3.connect(":memory:")
db.executescript("""
    CREATE TABLE fairlock_fence (name blob NOT NULL PRIMARY KEY, token integer NOT NULL);
    CREATE TABLE counter (value integer NOT NULL);
    INSERT INTO counter VALUES (0);
""")

with fairlock.Client() as client:
    slow = client.acquire("counter", lease=0.5)
    slow_value = read(db, slow)
    print(f"slow writer read {slow_value} with token {slow.token}")

    # Granted when the slow writer's lease expires.
    fast = client.acquire("counter", lease=30)
    fast_value = read(db, fast)
    print(f"fast writer read {fast_value} with token {fast.token}")

    slow_ok = write(db, slow, slow_value + 1)
    print("slow write", "accepted" if slow_ok else "rejected")
    fast_ok = write(db, fast, fast_value + 1)
    print("fast write", "accepted" if fast_ok else "rejected")

    print(f"accepted increments: {slow_ok + fast_ok}, counter: {read(db, fast)}")
    fast.release()
db.close()
