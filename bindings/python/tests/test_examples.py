"""The examples, and the code in the READMEs and the getting-started guide."""

import os
import re

import pytest

from conftest import EXAMPLES, PACKAGE, ROOT, STRICT, run, run_python, snippets

SNIPPETS = snippets(PACKAGE / "README.md")
# The package's README has three kinds of snippets: whole programs, tests and fragments.
# test_pytest_plugin.py runs the tests.
TESTS = [code for code in SNIPPETS if "def test_" in code]
PROGRAMS = [code for code in SNIPPETS if "import fairlock\n" in code and code not in TESTS]
FRAGMENTS = [code for code in SNIPPETS if code not in PROGRAMS + TESTS]

# The expected output of each example, by name.
OUTPUTS = {path.stem: path.read_text() for path in (EXAMPLES.parent / "expected").glob("*.txt")}


def mask_tokens(output: str) -> str:
    return re.sub(r"token \d+", "token N", output)


def output_of(program: str, address: str) -> str:
    """Run a program that must succeed, and return its output with the tokens masked."""
    result = run(program, address)
    assert (result.returncode, result.stderr) == (0, "")
    return mask_tokens(result.stdout)


@pytest.mark.parametrize("name", OUTPUTS)
@pytest.mark.slow
def test_example_prints_its_expected_output(address: str, name: str) -> None:
    environment = {**os.environ, "FAIRLOCK_SERVERS": address}
    out = run_python(*STRICT, EXAMPLES / f"{name}.py", env=environment)
    assert mask_tokens(out) == OUTPUTS[name]


def test_all_examples_are_tested() -> None:
    # `tests/run recipes` runs the election, which does not end by itself.
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {*OUTPUTS, "leader_election"}


def test_first_programs_run_as_printed(address: str) -> None:
    def outputs(programs: list[str]) -> list[str]:
        return [output_of(program, address) for program in programs]

    acquired = "acquired order:42 with token N\n"

    readme_outputs = outputs(snippets(ROOT / "README.md"))
    assert acquired in readme_outputs
    assert "new balance: 110\n" in readme_outputs  # That program adds 10 to a balance of 100.

    guide_outputs = outputs(snippets(ROOT / "docs/getting-started.md"))
    assert acquired in guide_outputs

    # The package's README begins with the same program for each of the two clients.
    blocking, with_asyncio, *_ = outputs(PROGRAMS)
    assert blocking == with_asyncio == acquired


def test_readme_snippets(address: str) -> None:
    """Runs the snippets that are not whole programs, after defining the names that they use."""
    script = f"""
import sqlite3
import fairlock

client = fairlock.Client()
render = str
db = sqlite3.connect(":memory:")
db.execute("CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)")
db.execute("CREATE TABLE invoices AS SELECT 42 AS id, 7 AS total, NULL AS pdf")

{"".join(FRAGMENTS)}

ship(42)

# The fenced snippet has stored the rendered total.
assert db.execute("SELECT pdf FROM invoices").fetchone() == ("7",)
db.close()
"""
    assert set(output_of(script, address).splitlines()) >= {
        "shipping 42 with token N",
        "running the report",
        "order:1 has token N",
        "leading with token N",
    }
