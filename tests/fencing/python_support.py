"""Statements, marks and assertions that the tests of Python's helpers share."""

import contextlib

import pytest

import fairlock

READ = "SELECT balance FROM account"
ENTRY = "INSERT INTO ledger VALUES (1)"
DUPLICATE = "INSERT INTO account VALUES (1, 0)"

with_control = pytest.mark.parametrize("fenced", [True, False], ids=["fenced", "control"])
each_mode = pytest.mark.parametrize("autocommit", [False, True], ids=["manual", "autocommit"])
only_postgresql = pytest.mark.dialects("postgresql")


def refused():
    """Expect the refusal to start a fenced transaction inside another."""
    return pytest.raises(ValueError, match="inside an open transaction")


def ended_early():
    return pytest.raises(fairlock.Error, match="ended early")


def query(connection, statement):
    """Run a statement, and return the first column of the first row, if it has a result."""
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        return cursor.fetchall()[0][0] if cursor.description else None


def deposit(connection):
    query(connection, f"UPDATE account SET balance = {query(connection, READ) + 1}")
    query(connection, ENTRY)
