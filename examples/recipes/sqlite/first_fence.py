"""The README's fenced deposit. It uses SQLite in memory, so it needs only a fairlock server."""

import sqlite3

import fairlock
from fairlock.dbapi import fenced

db = sqlite3.connect(":memory:")
db.execute("CREATE TABLE fairlock_fence (name blob NOT NULL PRIMARY KEY, token integer NOT NULL)")
db.execute("CREATE TABLE accounts AS SELECT 1 AS id, 100 AS balance")

client = fairlock.Client()
with client.lock("account:1") as lock:
    with fenced(db, lock):
        [balance] = db.execute("SELECT balance FROM accounts WHERE id = 1").fetchone()
    # Slow work, such as a fraud check, goes here.
    with fenced(db, lock):  # Raises StaleToken if a later holder has claimed the key.
        db.execute("UPDATE accounts SET balance = ? WHERE id = 1", [balance + 10])
print("new balance:", balance + 10)
db.close()
