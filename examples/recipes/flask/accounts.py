"""A deposit that spans two transactions. `db` is a psycopg connection."""

import time

from fairlock.dbapi import fenced


def deposit(db, lock, account, amount):
    with fenced(db, lock):
        [balance] = db.execute("SELECT balance FROM accounts WHERE id = %s", [account]).fetchone()
    time.sleep(0.02)  # Slow work, such as a fraud check.
    with fenced(db, lock):  # Raises StaleToken if a later holder has claimed the key.
        db.execute("INSERT INTO deposits (account, amount) VALUES (%s, %s)", [account, amount])
        db.execute("UPDATE accounts SET balance = %s WHERE id = %s", [balance + amount, account])
    return balance + amount
