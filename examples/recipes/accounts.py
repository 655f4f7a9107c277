"""Fenced access to an account. The psycopg connection `db` must be in autocommit mode."""

import fairlock


def read_balance(db, account, token):
    # Records the token and reads in one statement. Earlier holders can no longer write.
    row = db.execute(
        "UPDATE accounts SET token = %s WHERE id = %s AND token <= %s RETURNING balance",
        (token, account, token),
    ).fetchone()
    if row is None:
        raise fairlock.StaleToken(f"account {account} is missing or has a later holder")
    return row[0]


def write_balance(db, account, token, balance):
    result = db.execute(
        "UPDATE accounts SET balance = %s WHERE id = %s AND token = %s", (balance, account, token)
    )
    if result.rowcount == 0:
        raise fairlock.StaleToken(f"account {account} has a later holder")
