"""Test Cargo's profiles, without compiling anything."""

import json

import pytest

from conftest import ROOT, run


@pytest.mark.parametrize(
    ("profile", "package", "target"),
    [
        ("dev", "--workspace", "aarch64-apple-darwin"),
        ("release", "--workspace", "aarch64-apple-darwin"),
        ("wasm", "--package=fairlock-go", "wasm32-unknown-unknown"),
    ],
)
def test_nothing_that_macos_loads_is_stripped(profile, package, target, monkeypatch):
    monkeypatch.setenv("RUSTC_BOOTSTRAP", "1")
    options = [f"--profile={profile}", package, f"--target={target}"]
    done = run("cargo", "build", "-Zunstable-options", "--unit-graph", *options, cwd=ROOT)
    assert done.returncode == 0, done.stderr

    units = json.loads(done.stdout)["units"]
    loaded = [unit for unit in units if {"proc-macro", "cdylib"} & set(unit["target"]["kind"])]
    assert {str(unit["profile"]["strip"]) for unit in loaded} == {"{'resolved': 'None'}"}
