"""Checks every code block of PAGES, and the output of the demo and the Rust examples.

The `sh` blocks of a page run in order in one shell, and every command must succeed. A comment on
the line before a block adds a directive:

    <!-- test: expect REGEX -->   the block's standard output must match
    <!-- test: until REGEX -->    repeat the block until its standard output matches
    <!-- test: example NAME -->   test_guides.py or test_hosts.py runs the block, in any language
    <!-- test: skip -->           only for commands that build or test the project

test_protocol.py replays `transcript` blocks. Any other block must be an excerpt of a file in
examples/. The test suite of each binding runs the examples in its language.
"""

import os
import re
import subprocess
from pathlib import Path

import pytest

from conftest import ROOT, TIMEOUT, blocks, wait_until

PAGES = [
    "README.md",
    "docs/deployment.md",
    "docs/elections.md",
    "docs/fencing.md",
    "docs/getting-started.md",
    "docs/introduction.md",
    "docs/lock-modes.md",
    "docs/migration.md",
    "docs/priority-mode.md",
    "docs/protocol.md",
    "docs/raft-mode.md",
    "docs/recipes.md",
    "docs/runbooks/change-mode.md",
    "docs/runbooks/lost-everything.md",
    "docs/runbooks/lost-majority.md",
    "docs/runbooks/replace-node.md",
    "docs/runbooks/rotate.md",
    "docs/runbooks/upgrade.md",
    "docs/semantics.md",
    "docs/tracing.md",
    "docs/troubleshooting.md",
]
EXAMPLES = {
    "c": "examples/c/*.c",
    "cron": "examples/recipes/cron/crontab",
    "go": "examples/go/*/*.go",
    "haproxy": "examples/recipes/haproxy/*.cfg",
    "java": "examples/**/*.java",
    "js": "examples/**/*.mjs",
    "python": "examples/**/*.py",
    "rust": "examples/**/*.rs",
    "sql": "examples/*/*.sql",
    "text": "examples/expected/*.txt",
}

# The README's one `text` block is the demo's output, which has its own test.
[DEMO_OUTPUT] = [block for block in blocks("README.md") if block.language == "text"]


def excerpts():
    """Return the blocks that must appear in a file in examples/."""
    found = [b for page in PAGES for b in blocks(page) if b.language not in ("sh", "transcript")]
    found += [b for b in blocks("bindings/go/README.md") if b.language == "go"]
    return [b for b in found if b != DEMO_OUTPUT and b.directive != "example"]


def shell_blocks(page):
    return [
        b for b in blocks(page) if b.language == "sh" and b.directive not in ("skip", "example")
    ]


def mask_tokens(text):
    return re.sub(r"token \d+", "token N", text)


def run_rust_example(sandbox, name):
    """Run an example against a new server, and return its output."""
    sandbox.serve()
    program = Path(os.environ["CARGO_TARGET_DIR"], "debug", name)
    return subprocess.check_output(program, env=sandbox.env, text=True, timeout=TIMEOUT)


@pytest.mark.parametrize("block", excerpts(), ids=lambda block: block.location)
def test_block_is_an_excerpt_of_an_example(block):
    """The block appears, line for line, in one of the examples in its language."""
    # The source may indent all lines by the same amount. The lookahead captures the indentation of
    # the first line, and `\1` requires it before each line that is not empty.
    lines = [r"(?:\1)" + re.escape(line) if line else "" for line in block.code.splitlines()]
    pattern = re.compile("^(?=([ \t]*))" + "\n".join(lines) + "$", re.M)

    sources = EXAMPLES[block.language]
    assert any(pattern.search(path.read_text()) for path in ROOT.glob(sources)), sources


def test_tracing_guide_has_the_whole_go_package():
    """The Go module includes the guides, but not the examples."""
    files = ROOT.glob("examples/go/otellock/*.go")
    [source] = [path for path in files if not path.stem.endswith("_test")]
    assert source.read_text() in [block.code for block in blocks("docs/tracing.md")]


@pytest.mark.parametrize("page", list(filter(shell_blocks, PAGES)))
def test_shell_blocks_succeed_with_the_expected_output(sandbox, page):
    shell = sandbox.spawn("bash", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    shell.stdin.write("trap 'echo \"COMMAND FAILED: $BASH_COMMAND\"' ERR\n")

    def run(code):
        """Run a block in the page's shell, and return its standard output."""
        # `map_ports` can replace the default port only if the command names it.
        code = re.sub(
            r"fairlock serve(?=( --admin \S+)? &)", r"\g<0> --listen 127.0.0.1:7420", code
        )

        # Without the redirection, a command could read the rest of the shell's input.
        shell.stdin.write(f"{{\n{sandbox.map_ports(code)}}} </dev/null\necho END OF BLOCK\n")
        shell.stdin.flush()

        output = ""
        for line in iter(shell.stdout.readline, "END OF BLOCK\n"):
            assert line, f"the shell exited:\n{output}"
            output += line
        return output

    for block in shell_blocks(page):
        assert block.directive in ("", "expect", "until"), block.location
        pattern = sandbox.map_ports(block.argument)
        if block.directive == "until":
            wait_until(lambda: run(block.code), pattern)

        # Without a directive, the pattern is empty and matches any output.
        output = run(block.code)
        assert "COMMAND FAILED" not in output, f"{block.location}:\n{output}"
        assert re.search(pattern, output), f"{block.location}:\n{output}"


@pytest.mark.parametrize("name", sorted(p.stem for p in ROOT.glob("examples/expected/*.txt")))
def test_rust_example_prints_the_expected_output(sandbox, name):
    output = run_rust_example(sandbox, name)
    expected = (ROOT / f"examples/expected/{name}.txt").read_text()
    assert mask_tokens(output) == expected


def test_demo_prints_what_the_readme_shows(sandbox):
    command = [os.environ["FAIRLOCK_BIN"], "demo", "--fast"]
    output = subprocess.check_output(command, env=sandbox.env, text=True, timeout=TIMEOUT)
    assert mask_tokens(DEMO_OUTPUT.code) in mask_tokens(output)


def test_shielded_scope_outlives_its_caller(sandbox):
    """Runs examples/recipes/shielding/shield.rs, which has no file in examples/expected."""
    output = run_rust_example(sandbox, "shield")
    assert output == "caller cancelled\norder 42 shipped\nnext holder acquired the lock\n"
