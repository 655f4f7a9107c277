"""Test how tests/run reports results and failures, with stubs in place of its suites."""

import os

import pytest

from conftest import ROOT, run

# As in sysexits.h.
EX_UNAVAILABLE = 69
PASSES = 'echo "1 passed, 0 failed"'
# This exceeds the 120 lines that tests/failures.awk prints if it finds no report.
NOISE = "yes noise | head -n 200"


def run_stubs(directory, monkeypatch, suites, **stubs):
    """Run a copy of tests/run, in which each keyword argument is the shell code of a suite."""
    script = (ROOT / "tests/run").read_text()
    script = script.replace('cd "$(dirname "$0")/.."', f"cd {ROOT}")

    # The script calls `announce` after it has defined its suites, and before it runs them.
    assert "\nannounce\n" in script, "the real suites would run"
    functions = "".join(f"suite_{name}() {{ {body}; }}\n" for name, body in stubs.items())
    script = script.replace("\nannounce\n", f"\n{functions}")
    (directory / "run").write_text(script)

    monkeypatch.setenv("CARGO_TARGET_DIR", str(directory))
    monkeypatch.setenv("BUILD", "no")
    return run("bash", directory / "run", *suites.split())


def test_passing_suites_are_listed(tmp_path, monkeypatch):
    result = run_stubs(tmp_path, monkeypatch, "style go", style=PASSES, go=PASSES)
    assert result.returncode == 0
    *_, style, go, total = result.stdout.splitlines()
    assert style.split()[0] == "style"
    assert go.split()[0] == "go"
    assert total == "2 passed, 0 failed"


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(f"{PASSES}; false", id="exit code"),
        pytest.param('echo "1 passed, 1 failed"', id="failed test"),
        pytest.param("true", id="no tests"),
        pytest.param("kill -KILL $BASHPID", id="killed"),
        pytest.param('rm "$RESULTS/go"; kill -KILL $BASHPID', id="killed without a result"),
    ],
)
def test_failure_is_reported(tmp_path, monkeypatch, body):
    result = run_stubs(tmp_path, monkeypatch, "style go", style=PASSES, go=body)
    assert result.returncode == 1
    assert "broken: go\n" in result.stdout


# The output of each test runner after a failure, with a placeholder for its message.
REPORTS = {
    "nextest": "  Summary [1s] 2 tests run: 1 passed, 1 failed\n{}\nerror: test run failed",
    "cargo": "failures:\n{}\ntest result: FAILED. 1 passed; 1 failed",
    "nocapture": "a: 1 passed, 0 failed\nthread t panicked at f\n{}\nfailures:\n0 passed, 1 failed",
    "pytest": "=== FAILURES ===\n{}\n=== 1 failed, 1 passed in 0.1s ===",
    "maven": "[ERROR] Failures:\n[ERROR] {}\n[INFO] noise\njava: 1 passed, 1 failed",
    "conformance": "✗ {}\nconformance: 1 passed, 1 failed",
    "check": "sizes: 1 passed, 0 failed\n{}\nclippy: 0 passed, 1 failed",
}


@pytest.mark.parametrize("runner", REPORTS)
def test_run_ends_with_the_failures(tmp_path, monkeypatch, runner):
    body = f"{NOISE}; echo '{REPORTS[runner].format('the message')}'; {NOISE}"
    result = run_stubs(tmp_path, monkeypatch, "go style", go=body, style=PASSES)

    _, report = result.stdout.split("failures of go\n")
    assert "the message" in report
    assert "noise" not in report

    # The report names the log, and the commands that run the suite and one of its tests.
    assert "/go.log" in report
    assert "tests/run go" in report
    assert "test.sh -run NAME" in report

    # Each suite has one passing test.
    assert report.endswith("\n2 passed, 1 failed\n")


def test_failure_without_a_report_shows_the_end_of_the_log(tmp_path, monkeypatch):
    fails = f"echo cannot build; {PASSES}; false"
    result = run_stubs(tmp_path, monkeypatch, "go", go=fails)
    assert "failures of go\ncannot build\n" in result.stdout

    # The start of a long log is left out.
    result = run_stubs(tmp_path, monkeypatch, "go", go=f"echo first line; {NOISE}; {fails}")
    _, report = result.stdout.split("failures of go\n")
    assert "cannot build" in report
    assert "first line" not in report


def test_repeated_suite_does_not_hide_a_failure(tmp_path, monkeypatch):
    # `mkdir` succeeds only once, so its negation fails only the first run.
    fails_once = f'{PASSES}; ! mkdir "$LOGS/first"'
    result = run_stubs(tmp_path, monkeypatch, "style style", style=fails_once)
    assert result.returncode == 1
    assert "broken: style\n" in result.stdout


def test_skip_does_not_excuse_another_empty_suite(tmp_path, monkeypatch):
    skips = 'echo reason >>"$FAIRLOCK_SKIPPED"'
    result = run_stubs(tmp_path, monkeypatch, "go style", go=skips, style="true")

    # The summary lists each reason after the number of tests that it skipped.
    assert "1 reason\n" in result.stdout
    assert "broken: style\n" in result.stdout


@pytest.mark.parametrize(
    ("cargo", "smoke", "code", "total"),
    [
        pytest.param(PASSES, PASSES, 0, "2 passed, 0 failed", id="all pass"),
        # The smoke tests then do not run, and the exit code counts as one failure.
        pytest.param("false", PASSES, 1, "0 passed, 1 failed", id="cargo fails"),
        pytest.param(
            PASSES,
            'echo "1 passed, 2 failed"; false',
            1,
            "2 passed, 2 failed",
            id="smoke tests fail",
        ),
    ],
)
def test_macos_runs_the_portable_tests(tmp_path, monkeypatch, cargo, smoke, code, total):
    # `cargo` and `smoke` are the shell code for `cargo test` and for the smoke tests. `total` is
    # the sum of their results.
    programs = {"uname": "echo Darwin", "cargo": f"[ $1 = build ] || {cargo}", "python3": smoke}
    for name, body in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    result = run_stubs(tmp_path, monkeypatch, suites="")
    assert result.returncode == code, result.stderr
    assert "not run: " in result.stdout
    assert result.stdout.endswith(f"\n{total}\n")

    # A suite that needs Linux is refused.
    refused = run_stubs(tmp_path, monkeypatch, "go")
    assert refused.returncode == EX_UNAVAILABLE
