"""Test the switch to conda-forge's older Rust, with a stub in place of micromamba."""

import os

import pytest
import yaml

from conftest import EXIT_UNREACHABLE as EX_UNAVAILABLE
from conftest import ROOT, run

# No test needs this target, so it is not installed.
TARGET = "sparc64-unknown-linux-gnu"


@pytest.fixture
def use_rust(tmp_path):
    """Return a function that asks for TARGET. The script prints whether it has switched."""
    # The stub creates the directory that follows `-p`.
    stub = tmp_path / "micromamba"
    stub.write_text('#!/bin/sh\nwhile [ "$1" != -p ]; do shift; done\nmkdir -p "$2"\n')
    stub.chmod(0o755)

    script = f". tests/packaging/cross/toolchain.sh; use_rust {TARGET}; echo $OLDER_RUST"
    base = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "XDG_CACHE_HOME": str(tmp_path)}
    return lambda env: run("bash", "-ec", script, env=base | env, cwd=ROOT)


def test_every_switch_is_announced(use_rust):
    # The first call installs the compiler, and the second finds it.
    for _ in range(2):
        result = use_rust({"ALLOW_OLDER_RUST": ""})
        assert result.stdout == "yes\n"
        assert "using conda-forge's Rust" in result.stderr
        assert f"rustup target add {TARGET}" in result.stderr


def test_release_workflow_refuses_the_switch(use_rust):
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())

    result = use_rust(workflow["env"])
    assert result.returncode == EX_UNAVAILABLE
    assert f"rustup target add {TARGET}" in result.stderr
