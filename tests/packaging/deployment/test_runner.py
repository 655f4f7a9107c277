"""Test that tests/run reports every failure, with stubs in place of its suites."""

import os

import pytest

from conftest import ROOT, run

PASSES = 'echo "1 passed, 0 failed"'


def run_stubs(directory, monkeypatch, suites, **stubs):
    script = (ROOT / "tests/run").read_text()
    functions = "".join(f"suite_{name}() {{ {body}; }}\n" for name, body in stubs.items())
    script = script.replace('cd "$(dirname "$0")/.."', f"cd {ROOT}")
    (directory / "run").write_text(script.replace("\nannounce\n", f"\n{functions}"))
    monkeypatch.setenv("CARGO_TARGET_DIR", str(directory))
    monkeypatch.setenv("BUILD", "no")
    return run("bash", directory / "run", *suites.split())


def test_passing_suites_are_listed(tmp_path, monkeypatch):
    result = run_stubs(tmp_path, monkeypatch, "style go", style=PASSES, go=PASSES)
    assert result.returncode == 0
    *_, style, go, total = result.stdout.splitlines()
    assert (style.split()[0], go.split()[0], total) == ("style", "go", "2 passed, 0 failed")


@pytest.mark.parametrize(
    "body",
    [
        f"{PASSES}; false",
        'echo "1 passed, 1 failed"',
        "true",
        "kill -KILL $BASHPID",
        'rm "$RESULTS/go"; kill -KILL $BASHPID',
    ],
)
def test_failure_is_reported(tmp_path, monkeypatch, body):
    result = run_stubs(tmp_path, monkeypatch, "style go", style=PASSES, go=body)
    assert result.returncode == 1 and "broken: go\n" in result.stdout


def test_repeated_suite_does_not_hide_a_failure(tmp_path, monkeypatch):
    fails_once = f'{PASSES}; ! mkdir "$LOGS/first"'
    assert run_stubs(tmp_path, monkeypatch, "style style", style=fails_once).returncode == 1


def test_skip_does_not_excuse_another_empty_suite(tmp_path, monkeypatch):
    skips = 'echo reason >>"$FAIRLOCK_SKIPPED"'
    result = run_stubs(tmp_path, monkeypatch, "go style", go=skips, style="true")
    assert "1 reason\n" in result.stdout and "broken: style\n" in result.stdout


@pytest.mark.parametrize(
    ("cargo", "smoke", "code", "total"),
    [
        (PASSES, PASSES, 0, "2 passed, 0 failed"),
        ("false", PASSES, 1, "0 passed, 1 failed"),
        (PASSES, 'echo "1 passed, 2 failed"; false', 1, "2 passed, 2 failed"),
    ],
)
def test_macos_runs_the_portable_tests(tmp_path, monkeypatch, cargo, smoke, code, total):
    programs = {"uname": "echo Darwin", "cargo": f"[ $1 = build ] || {cargo}", "python3": smoke}
    for name, body in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    result = run_stubs(tmp_path, monkeypatch, "")
    assert result.returncode == code, result.stderr
    assert "not run: " in result.stdout and result.stdout.endswith(f"\n{total}\n")
    assert run_stubs(tmp_path, monkeypatch, "go").returncode == 69
