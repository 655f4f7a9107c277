"""Fenced access to an account. `db` is a psycopg connection."""

import fairlock


def read_balance(db, account, token):
    # Step 1: record the token and read. Earlier holders can no longer write.
    row = db.execute(
        "UPDATE accounts SET token = %s WHERE id = %s AND token <= %s RETURNING balance",
        (token, account, token),
    ).fetchone()
    if row is None:
        raise fairlock.StaleToken(f"account {account} is missing or has a later holder")
    db.commit()  # Otherwise the row stays locked, and a stalled holder blocks the next one.
    return row[0]


def commit_balance(db, account, token, balance):
    # Step 2: check the token and write, atomically.
    result = db.execute(
        "UPDATE accounts SET balance = %s WHERE id = %s AND token = %s", (balance, account, token)
    )
    if result.rowcount == 0:
        db.rollback()
        raise fairlock.StaleToken(f"account {account} has a later holder")
    db.commit()
