"""The recipes that run a job once, or skip it while it is running."""

import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import RECIPE_MODULES, RECIPES, eventually, install_node_packages


def test_cron_job_runs_once(sandbox, client):
    job = sandbox.home / "make-report"
    job.write_text("#!/bin/sh\necho report\n")
    job.chmod(0o755)

    crontab = (RECIPES / "cron/crontab").read_text().replace("/usr/local/bin", str(sandbox.home))
    *variables, entry = crontab.splitlines()

    # cron passes on almost nothing but the crontab's own variables.
    env = {"PATH": "/usr/bin:/bin"} | dict(line.split("=") for line in variables)

    # This server has neither TLS nor users. tests/docs/test_hosts.py runs the crontab unchanged.
    del env["FAIRLOCK_CA_FILE"], env["FAIRLOCK_SECRET_FILE"]
    env["FAIRLOCK_SERVERS"] = sandbox.env["FAIRLOCK_SERVERS"]

    command = entry.split(maxsplit=5)[5]  # It follows the five fields of the schedule.

    def run_job():
        return subprocess.check_output(command, shell=True, env=env, stderr=subprocess.STDOUT)

    # Three hosts start the job at once, and a fourth after it has finished.
    with ThreadPoolExecutor(3) as pool:
        runs = [pool.submit(run_job) for _ in range(3)]
    assert sorted(run.result() for run in runs) == [b"", b"", b"report\n"]
    assert run_job() == b""


# Each program prints whether it ran a job that lasts until its standard input is closed.
PYTHON_JOB = """
import sys, jobs
print(str(jobs.run_or_skip("report", lambda lock: sys.stdin.read())).lower())
"""
NODE_JOB = """
import { text } from 'node:stream/consumers'
import { runOrSkip } from './jobs.mjs'
console.log(await runOrSkip('report', () => text(process.stdin)))
"""


@pytest.mark.parametrize("language", ["node", "python"])
def test_job_runs_or_skips(sandbox, client, language):
    if language == "node":
        install_node_packages(sandbox)
        shutil.copy(RECIPES / "jobs/jobs.mjs", sandbox.home)
        command = ["node", "--input-type=module", "--eval", NODE_JOB]
    else:
        sandbox.env["PYTHONPATH"] = RECIPE_MODULES
        command = [sys.executable, "-B", "-c", PYTHON_JOB]

    # Of three concurrent processes, two skip the job and exit.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    jobs = [sandbox.spawn(*command, **pipes) for _ in range(3)]
    eventually(lambda: [job.poll() for job in jobs].count(0) == 2)

    # The job's lease is renewed while it runs. Only a renewal moves the expiry.
    def expiry():
        return time.monotonic() + (client.inspect("report").remaining or 0)

    first_expiry = expiry()
    # The margin of 5 s is for the latency of `inspect`.
    eventually(lambda: expiry() > first_expiry + 5 or not client.locked("report"))
    assert client.locked("report")

    # `communicate` closes the standard input, which ends the job.
    outputs = sorted(job.communicate()[0] for job in jobs)
    assert outputs == ["skipped report\nfalse\n"] * 2 + ["true\n"]
    assert not client.locked("report")
