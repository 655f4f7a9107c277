"""Protects a read-modify-write with fencing tokens (docs/fencing.md).

A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
lock and reads the same value. Then both write, the slow one first. The counter must reject that
write, or an increment is lost.
"""

import sqlite3

import fairlock


def read(db: sqlite3.Connection, token: int) -> int:
    # Step 1: record the token, then read. Earlier holders can no longer write.
    db.execute("UPDATE counter SET token = :token WHERE token <= :token", {"token": token})
    return int(db.execute("SELECT value FROM counter").fetchone()[0])


def write(db: sqlite3.Connection, token: int, value: int) -> bool:
    # Step 2: check the token and write, atomically.
    sql = "UPDATE counter SET value = :value, token = :token WHERE token <= :token"
    return db.execute(sql, {"value": value, "token": token}).rowcount == 1


db = sqlite3.connect(":memory:", isolation_level=None)  # Autocommit.
db.execute("CREATE TABLE counter (value BIGINT NOT NULL, token BIGINT NOT NULL)")
db.execute("INSERT INTO counter VALUES (0, 0)")

with fairlock.Client() as client:
    slow = client.acquire("counter", lease=0.5)
    slow_value = read(db, slow.token)
    print(f"slow writer read {slow_value} with token {slow.token}")

    # Granted when the slow writer's lease expires.
    fast = client.acquire("counter", lease=30)
    fast_value = read(db, fast.token)
    print(f"fast writer read {fast_value} with token {fast.token}")

    slow_ok = write(db, slow.token, slow_value + 1)
    print("slow write", "accepted" if slow_ok else "rejected")
    fast_ok = write(db, fast.token, fast_value + 1)
    print("fast write", "accepted" if fast_ok else "rejected")

    print(f"accepted increments: {slow_ok + fast_ok}, counter: {read(db, fast.token)}")
    fast.release()
db.close()
