"""Checks every copy of the fence table's SQL against its source, docs/fencing.md."""

import re
import subprocess

import pytest

from conftest import ROOT
from fence_sql import SQL

STATEMENTS = {statement for dialect in SQL.values() for statement in dialect.values()}
# Matches a part of every statement.
MARKER = r"(TABLE|INTO|FROM|UPDATE) fairlock_fence|@fairlock_wait_timeout|set_config\("
EVERY_DIALECT = {s for name in ("postgresql", "mysql", "sqlite") for s in SQL[name].values()}
EXPECTED = {
    "bindings/go": EVERY_DIALECT,
    "bindings/java": EVERY_DIALECT,
    "bindings/node": set(SQL["postgresql"].values()),
    "bindings/python": EVERY_DIALECT,
    "examples/c": set(SQL["sqlite"].values()),
    "examples/recipes": {SQL["postgresql"]["table"]},
    "examples/rust": set(SQL["sqlite"].values()),
}


@pytest.mark.parametrize("directory", EXPECTED)
def test_copies_equal_the_guide(directory):
    tests = [":!*/test/*", ":!*/tests/*", ":!*_test.go"]
    command = ["git", "grep", "--untracked", "-lE", MARKER, "--", directory, *tests]
    found = set()
    for path in subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.split():
        # Only whitespace and the driver's placeholders may differ.
        text = " ".join((ROOT / path).read_text().split())
        text = re.sub(r"(?<=[ (])(\$\d|%s|:[a-z]+)", "?", text)
        for statement in STATEMENTS:
            text, count = re.subn(re.escape(statement) + r" ?[\"'`;]", "", text)
            if count:
                found.add(statement)
        differing = re.search(f".{{0,60}}({MARKER}).{{0,160}}", text)
        assert not differing, f"{path}: {differing[0]}"
    assert found >= EXPECTED[directory]
