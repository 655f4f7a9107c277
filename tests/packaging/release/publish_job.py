"""Imitates the programs that the release workflow's job `publish` has."""

import re
import shlex
import shutil
from pathlib import Path

# The programs of GitHub's runner that the job uses as they are. The runner's Python, Node.js and
# Rust are too old for the packages, so they count as missing.
RUNNER = """
    awk basename bash buildah cat cp curl dirname env find gh git gpg grep gzip helm mkdir mktemp mv
    rm sed sh shasum sleep sort tar touch xargs
""".split()


def setup_steps(checkout: Path) -> str:
    """Return the text of the job up to its first upload, and of the local actions that it uses."""
    workflow = (checkout / ".github/workflows/release.yml").read_text()
    job = workflow.split("\n  publish:\n")[1].split("run: packaging/publish dist")[0]
    actions = re.findall(r"uses: \./(\S+)", job)
    return job + "".join((checkout / path / "action.yml").read_text() for path in actions)


def installed_versions(checkout: Path) -> dict[str, str]:
    """Return the version of each program that the job installs."""
    steps = setup_steps(checkout)
    patterns = {
        "cargo": r"rustup default ([\d.]+)",
        "node": r"node-version: \"?([\d.]+)",
        "python3": r"python-version: \"?([\d.]+)",
        "twine": r"pipx install twine==([\d.]+)",
    }
    matches = {program: re.search(pattern, steps) for program, pattern in patterns.items()}
    versions = {program: match[1] for program, match in matches.items() if match}

    if match := re.search(r"python-version-file: (\S+)", steps):
        versions["python3"] = (checkout / match[1]).read_text().strip()
    return versions


def write_programs(checkout: Path, directory: Path) -> None:
    """Create `directory` with only the job's programs, for use as PATH.

    Each runs the program of that name on this machine, but reports the version that the job
    installs.
    """
    versions = installed_versions(checkout)
    # npm is part of Node.js.
    programs = [*RUNNER, *versions, *(["npm"] if "node" in versions else [])]

    directory.mkdir()
    for program in programs:
        path = shutil.which(program)
        assert path, f"{program} is not installed"

        lines = ["#!/bin/sh"]
        if program in versions:
            lines.append(f'[ "$*" != --version ] || {{ echo {versions[program]}; exit; }}')
        lines.append(f'exec {shlex.quote(path)} "$@"')
        (directory / program).write_text("\n".join(lines) + "\n")
        (directory / program).chmod(0o755)
