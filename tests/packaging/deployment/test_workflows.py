"""Test what the GitHub workflows enforce: no placeholders, minimal permissions and all suites."""

import re

import pytest
import yaml

from conftest import PACKAGING, ROOT, run, succeed

# In two parts, so that the check does not find this file.
PLACEHOLDER = ".".join(["fairlock", "example"])

# Exit codes of packaging/check-placeholders.
EXIT_FOUND = 1
EXIT_SEARCH_FAILED = 2


def add_file(repository, name, text):
    """Write a file and add it to Git's index, because the check ignores untracked files."""
    (repository / name).write_text(text)
    succeed("git", "add", name, cwd=repository)


def check_placeholders(directory):
    return run(PACKAGING / "check-placeholders", cwd=directory)


def test_placeholder_check_rejects_the_placeholder_name(tmp_path):
    # Outside a repository, the check must not pass for lack of files.
    assert check_placeholders(tmp_path).returncode == EXIT_SEARCH_FAILED

    # RELEASING.md may name the placeholder, but no other file.
    succeed("git", "init", tmp_path)
    add_file(tmp_path, "RELEASING.md", f"Replace {PLACEHOLDER}.\n")
    add_file(tmp_path, "go.mod", f"module {PLACEHOLDER}/fairlock\n")
    done = check_placeholders(tmp_path)
    assert done.returncode == EXIT_FOUND
    assert done.stdout == f"go.mod:1:module {PLACEHOLDER}/fairlock\n"

    # The check passes once the placeholder is replaced.
    add_file(tmp_path, "go.mod", "module fairlock.test/fairlock\n")
    assert check_placeholders(tmp_path).returncode == 0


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
def test_placeholder_check_rejects_outdated_text(tmp_path, text):
    succeed("git", "init", tmp_path)
    add_file(tmp_path, "README.md", f"{text}\n")

    done = check_placeholders(tmp_path)
    assert done.returncode == EXIT_FOUND
    assert done.stdout == f"README.md:1:{text}\n"


def all_jobs():
    """Return the jobs of all workflows by `FILE:JOB`, with the permissions that they inherit."""
    jobs = {}
    for path in (ROOT / ".github/workflows").iterdir():
        workflow = yaml.safe_load(path.read_text())
        for name, job in workflow["jobs"].items():
            jobs[f"{path.name}:{name}"] = {"permissions": workflow["permissions"]} | job
    return jobs


def test_only_the_approved_job_can_write():
    jobs = all_jobs()
    writers = [name for name, job in jobs.items() if "write" in job["permissions"].values()]
    assert writers == ["release.yml:publish"]
    # GitHub ties the approval to the environment.
    assert jobs["release.yml:publish"]["environment"] == "release"

    # The other jobs must not leave even their read-only token in the checkout.
    for name in jobs.keys() - writers:
        for step in jobs[name]["steps"]:
            if step.get("uses", "").startswith("actions/checkout@"):
                assert step.get("with", {}).get("persist-credentials") is False, name


def test_workflows_run_every_suite():
    def matrix(job):
        rows = all_jobs()[job]["strategy"]["matrix"]["include"]
        return {suite for row in rows for suite in row["suites"].split()}

    def suites(group):
        """Return the elements of an array in tests/run."""
        script = (ROOT / "tests/run").read_text()
        return set(re.search(rf"^{group}=\((.*?)\)", script, re.M | re.S)[1].split())

    # tests/run expands `standard` to all the standard suites.
    assert matrix("ci.yml:linux") == suites("HEAVY") | {"standard"}
    assert matrix("nightly.yml:nightly") == suites("NIGHTLY")
