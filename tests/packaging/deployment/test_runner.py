"""Test how tests/run schedules and reports its suites, with stubs in place of them."""

import os
import signal
import subprocess

import pytest

from conftest import ROOT, TIMEOUT, clean_env, run
from polling import wait_for

# As in sysexits.h.
EX_UNAVAILABLE = 69
PASSES = 'echo "1 passed, 0 failed"'
# This exceeds the 120 lines that tests/runner/failures.awk prints if it finds no report.
NOISE = "yes noise | head -n 200"


def stub_command(directory, monkeypatch, suites, **stubs):
    """Return the command for a copy of tests/run. Each keyword argument is a suite's shell code."""
    script = (ROOT / "tests/run").read_text()
    script = script.replace('cd "$(dirname "$0")/.."', f"cd {ROOT}")

    # The script calls `announce` after it has defined its suites, and before it runs them.
    assert "\nannounce\n" in script, "the real suites would run"
    functions = "".join(f"suite_{name}() {{ {body}; }}\n" for name, body in stubs.items())
    script = script.replace("\nannounce\n", f"\n{functions}")
    (directory / "run").write_text(script)

    monkeypatch.setenv("CARGO_TARGET_DIR", str(directory))
    monkeypatch.setenv("BUILD", "no")
    return ["bash", directory / "run", *suites.split()]


def run_stubs(directory, monkeypatch, suites, **stubs):
    return run(*stub_command(directory, monkeypatch, suites, **stubs))


def meet(name, *others):
    """Return a suite that ends only once the others have started too."""
    waits = "".join(f'until [ -e "$LOGS/{other}.up" ]; do sleep 0.05; done; ' for other in others)
    return f'touch "$LOGS/{name}.up"; {waits}{PASSES}'


def after(*others):
    """Return a suite that passes only if the others have ended before it starts."""
    return "".join(f'[ -s "$RESULTS/{other}" ] && ' for other in others) + PASSES


def test_waiting_suites_run_beside_a_computing_one(tmp_path, monkeypatch):
    names = ["docs", "chaos", "simulation"]
    stubs = {name: meet(name, *names) for name in names}
    result = run_stubs(tmp_path, monkeypatch, " ".join(names), **stubs)
    assert result.stdout.endswith("\n3 passed, 0 failed\n")


def test_suites_that_measure_load_run_alone(tmp_path, monkeypatch):
    # The pause would let a suite that starts too early find no result.
    slow = f"sleep 0.5; {PASSES}"
    stubs = {
        "load": f"sleep 0.5; {after('docs', 'simulation')}",
        "busy": after("load"),
        "docs": slow,
        "simulation": slow,
    }
    result = run_stubs(tmp_path, monkeypatch, " ".join(stubs), **stubs)
    assert result.stdout.endswith("\n4 passed, 0 failed\n")


def test_failed_build_starts_no_suite(tmp_path, monkeypatch):
    cargo = tmp_path / "cargo"
    cargo.write_text("#!/bin/sh\necho the error >&2\nexit 1\n")
    cargo.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    command = stub_command(tmp_path, monkeypatch, "go busy", go=PASSES, busy=PASSES)
    result = run(*command, env={"BUILD": "yes"})
    _, report = result.stdout.split("errors of the build")
    assert "the error" in report
    assert report.endswith("\n0 passed, 2 failed\n")


def test_interrupt_ends_every_lane(tmp_path, monkeypatch):
    # Like some test runners, these suites exit normally after Ctrl+C.
    def hangs(name):
        program = f"trap 'exit 0' INT; touch {tmp_path}/{name}; while :; do sleep 0.05; done"
        return f'bash -c "{program}"; {PASSES}'

    later = f"touch {tmp_path}/later"
    stubs = {"style": hangs("style"), "packages": hangs("packages"), "docs": later, "busy": later}
    command = stub_command(tmp_path, monkeypatch, " ".join(stubs), **stubs)

    def accept_interrupts():
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    options = {"stdout": subprocess.PIPE, "process_group": 0, "preexec_fn": accept_interrupts}
    with subprocess.Popen(command, env=clean_env(), **options) as process:
        wait_for(lambda: (tmp_path / "style").exists() and (tmp_path / "packages").exists())
        os.killpg(process.pid, signal.SIGINT)
        # The output ends once no lane is left.
        process.communicate(timeout=TIMEOUT)

    assert process.returncode == 128 + signal.SIGINT
    assert not (tmp_path / "later").exists()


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
