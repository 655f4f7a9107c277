"""Test the parts of the workflows that run without GitHub."""

import re

import pytest
import yaml

from conftest import PACKAGING, ROOT, run, succeed

# In two parts, so that the check does not find this file.
PLACEHOLDER = ".".join(["fairlock", "example"])


def test_placeholders_stop_publication(tmp_path):
    def check(module):
        (tmp_path / "go.mod").write_text(f"module {module}\n")
        succeed("git", "add", ".", cwd=tmp_path)
        return run(PACKAGING / "check-placeholders", cwd=tmp_path)

    assert run(PACKAGING / "check-placeholders", cwd=tmp_path).returncode == 2, "no repository"

    # RELEASING.md may name the placeholder, but no other file.
    succeed("git", "init", tmp_path)
    (tmp_path / "RELEASING.md").write_text(f"Replace {PLACEHOLDER}.\n")
    done = check(f"{PLACEHOLDER}/fairlock")
    assert (done.returncode, done.stdout) == (1, f"go.mod:1:module {PLACEHOLDER}/fairlock\n")

    assert check("fairlock.test/fairlock").returncode == 0


@pytest.mark.parametrize(
    "text",
    [
        "The package is not published.",
        "It is not yet released.",
        "The package is not on PyPI yet.",
        "No packages are published yet.",
        "## 0.2.0 (unreleased)",
    ],
)
def test_outdated_text_stops_publication(tmp_path, text):
    succeed("git", "init", tmp_path)
    (tmp_path / "README.md").write_text(f"{text}\n")
    succeed("git", "add", ".", cwd=tmp_path)
    done = run(PACKAGING / "check-placeholders", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (1, f"README.md:1:{text}\n")


def test_only_the_approved_job_can_write():
    writers = []
    for path in (ROOT / ".github/workflows").iterdir():
        workflow = yaml.safe_load(path.read_text())
        for name, job in workflow["jobs"].items():
            if "write" in job.get("permissions", workflow["permissions"]).values():
                writers.append((path.name, name, job.get("environment")))
                continue
            for step in job["steps"]:
                if step.get("uses", "").startswith("actions/checkout@"):
                    assert step.get("with", {}).get("persist-credentials") is False, (path, name)

    assert writers == [("release.yml", "publish", "release")]


def test_workflows_run_every_suite():
    def matrix(workflow, job):
        jobs = yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"]
        rows = jobs[job]["strategy"]["matrix"]["include"]
        return {suite for row in rows for suite in row["suites"].split()}

    def suites(group):
        script = (ROOT / "tests/run").read_text()
        return set(re.search(rf"^{group}=\((.*?)\)", script, re.M | re.S)[1].split())

    assert matrix("ci.yml", "linux") == suites("HEAVY") | {"standard"}
    assert matrix("nightly.yml", "nightly") == suites("NIGHTLY")
