"""Helpers for installing packages and running the smoke tests against them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
SMOKE = ROOT / "tests/packaging/smoke"
WINDOWS = sys.platform == "win32"
EXE = ".exe" if WINDOWS else ""
# An exit code of `fairlock`, from server/src/exit.rs.
EXIT_USAGE = 64
# Seconds. An empirical margin for the commands that compile a source package on a busy machine.
TIMEOUT = 40 * 60


def run(program, *arguments, code=0, timeout=TIMEOUT, **options):
    """Run a command, assert that it exits with `code`, and return its output and errors."""
    result = subprocess.run(
        [shutil.which(str(program)) or program, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        timeout=timeout,
        **options,
    )
    assert result.returncode == code, result.stdout
    return result.stdout


def build(directory, *arguments):
    """Run packaging/build, and return `directory`, which then has the artifacts."""
    # An optimized build of every artifact can take an hour on a busy machine.
    run("bash", ROOT / "packaging/build", "--out", directory, *arguments, timeout=None)
    return directory


def only(directory, pattern):
    """Return the one path that matches a pattern."""
    (path,) = directory.glob(pattern)
    return path


def unpack(archive, directory):
    """Unpack an archive, and return its one top-level directory."""
    shutil.unpack_archive(archive, directory)
    return only(directory, "*")


def smoke(server, language, client):
    """Start the server executable and take locks with the client."""
    options = ["--fairlock", server, f"--{language}", client, f"Clients.test_{language}"]
    output = run(sys.executable, SMOKE / "run.py", *options)
    # A skipped test would also exit with 0.
    assert "1 passed, 0 failed" in output


def check_pip_install(*arguments, interpreter=sys.executable):
    """Install into a new environment, test the client and the commands, and return its Python."""
    run(interpreter, "-m", "venv", "--without-pip", "venv")
    scripts = Path("venv", "Scripts" if WINDOWS else "bin").absolute()
    python = scripts / f"python{EXE}"
    run(sys.executable, "-m", "pip", "--python", python, "install", *arguments)

    smoke(scripts / f"fairlock{EXE}", "python", python)
    assert run(python, "-m", "fairlock", "--version").startswith("fairlock ")
    run(python, "-m", "fairlock", "--no-such-option", code=EXIT_USAGE)
    return python


def npm_install(*packages):
    """Install local packages into a new project in the current directory. Return npm's output."""
    Path("package.json").write_text("{}")
    return run("npm", "install", "--offline", "--no-audit", "--no-fund", *packages)


def pytest_configure(config):
    config.addinivalue_line("markers", "alpine: also runs on the musl artifacts")


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    """Run each test in its own directory, without the caller's settings for fairlock."""
    monkeypatch.chdir(tmp_path)
    for name in list(os.environ):
        # FAIRLOCK_PROFILE is a setting of packaging/build.
        if name.startswith("FAIRLOCK_") and name != "FAIRLOCK_PROFILE":
            monkeypatch.delenv(name)
