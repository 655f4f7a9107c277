"""Runs the blocks that are marked `<!-- test: example NAME -->`.

The steps of docs/deployment.md start a cluster with secrets and TLS. Each guide's `connect` and
`errors` examples then fill a template. The resulting program writes a report under a lock, and its
argument is the number of pages in that report.
"""

import contextlib
import json
import re
import shutil
import subprocess
import time
from string import Template
from typing import NamedTuple

import pytest

from conftest import POLL_INTERVAL, REFUSED, ROOT, TIMEOUT, Sandbox, blocks, wait_until

DEPLOYMENT = "docs/deployment.md"
HOSTS = {"lock-a": "127.0.0.2", "lock-b": "127.0.0.3", "lock-c": "127.0.0.4"}


class Guide(NamedTuple):
    """A program in templates/, and the documents whose examples complete it."""

    program: str
    documents: list[str]


GUIDES = {
    "book": Guide("report.py", [DEPLOYMENT, "docs/getting-started.md"]),
    "python": Guide("report.py", ["bindings/python/README.md"]),
    "node": Guide("report.mjs", ["bindings/node/README.md"]),
    "go": Guide("report.go", ["bindings/go/README.md"]),
    "java": Guide("Report.java", ["bindings/java/README.md"]),
    "rust": Guide("report.rs", ["core/README.md"]),
    "c": Guide("report.c", ["bindings/c/README.md"]),
}
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
# The first test of each language builds its program, so the timeout is a generous 20 minutes.
pytestmark = pytest.mark.timeout(1200)


def examples(*documents):
    """Return the code of these documents' named examples, by name. A later example wins."""
    return {
        block.argument: block.code
        for document in documents
        for block in blocks(document)
        if block.directive == "example"
    }


class Cluster:
    """The nodes run on loopback addresses, without root. test_hosts.py tests the installation."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.steps = examples(DEPLOYMENT)
        (sandbox.home / "cluster.sh").write_text(self.localize(self.steps["cluster.sh"]))
        self.shell(self.steps["credentials"])

        # The application's files, which `localize` moves from /etc/myapp to the home directory.
        self.shell("cp credentials/ca.pem ca.pem; cp credentials/myapp.login secret")

    def localize(self, text):
        """Replace the guide's hosts, ports and paths with those of the sandbox."""
        # Clients and peers use port 7420, and the admin port is 7429.
        text = re.sub(r"(?<=:)742[09]\b", lambda port: self.sandbox.map_ports(port[0]), text)
        replacements = {
            **HOSTS,
            "DNS:": "IP:",  # The certificates name addresses in place of hosts.
            "/etc/fairlock": str(self.sandbox.home / "credentials"),
            "/etc/myapp": str(self.sandbox.home),
        }
        for old, new in replacements.items():
            text = text.replace(old, new)
        return text

    def shell(self, code):
        """Run commands after the guide's cluster.sh, and return their standard output."""
        return subprocess.check_output(
            ["bash", "-ec", ". ./cluster.sh\n" + self.localize(code)],
            cwd=self.sandbox.home,
            env=self.sandbox.env,
            text=True,
        )

    def fairlock(self, arguments):
        return self.shell(f"fairlock {arguments}")

    @contextlib.contextmanager
    def running(self, mode="priority"):
        """Run three nodes with empty data directories. Yield once the cluster is healthy."""
        configuration = self.steps["fairlock.toml"].replace('"raft"', f'"{mode}"')
        assert f'cluster_mode = "{mode}"' in configuration

        with contextlib.ExitStack() as stack:
            for host in HOSTS:
                path = self.sandbox.home / f"{host}.toml"
                # The nodes share their ports, so each must listen on its own address only.
                own_configuration = re.sub(r"HOST|0\.0\.0\.0", host, configuration)
                path.write_text(self.localize(own_configuration))

                data = self.sandbox.home / f"data-{host}"
                node = self.sandbox.spawn("fairlock", "serve", "--config", path, "--data-dir", data)

                # The callbacks run in reverse order.
                stack.callback(shutil.rmtree, data, ignore_errors=True)
                stack.callback(node.wait)
                stack.callback(node.kill)

            # All three nodes have a role, and the command succeeds.
            probe = "fairlock status && echo healthy || true"
            wait_until(lambda: self.shell(probe), r"(?s)(:\d+ +(active|standby) .*){3}healthy")
            yield


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    home = tmp_path_factory.mktemp("cluster")
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, home)
        yield Cluster(Sandbox(home, cleanup))


@pytest.fixture(scope="module", params=GUIDES)
def start_report(request, cluster):
    """Return a function that starts a guide's program."""
    guide = GUIDES[request.param]
    template = Template((ROOT / f"tests/docs/templates/{guide.program}.in").read_text())
    source = template.substitute(examples(*guide.documents))

    directory = cluster.sandbox.home / request.param
    directory.mkdir()
    (directory / guide.program).write_text(cluster.localize(source))

    build = [ROOT / "tests/docs/build-example", guide.program]
    command = subprocess.check_output(build, cwd=directory, text=True).splitlines()
    return lambda pages: cluster.sandbox.spawn(*command, str(pages), **PIPES)


def output_of(process):
    """Close the process's input, expect it to succeed, and return its stdout and stderr."""
    output = "".join(process.communicate(timeout=TIMEOUT))
    assert process.returncode == 0, output
    return output


def wait_for_renewal(fairlock, key, lease):
    """Wait until the grant extends clearly beyond its first lease, which is in seconds."""
    # Without a renewal, the age and the remaining time add up to the lease, within this margin.
    margin = 1

    deadline = time.monotonic() + TIMEOUT
    while True:
        grant = json.loads(fairlock(f"inspect --json {key}"))
        # A longer lease than the caller expects would look like a renewal.
        assert grant["remaining"] <= lease + margin
        if grant["age"] + grant["remaining"] > lease + 2 * margin:
            return

        assert time.monotonic() < deadline, f"the lease was not renewed: {grant}"
        time.sleep(POLL_INTERVAL)


@pytest.mark.parametrize("mode", ["priority", "raft"])
def test_cluster_needs_tls_and_the_secret(cluster, mode):
    with cluster.running(mode):
        assert int(cluster.fairlock("acquire report")) > 0

        # cluster.sh exports both variables, and the same request fails without either one.
        for variable in "FAIRLOCK_CA_FILE", "FAIRLOCK_SECRET_FILE":
            with pytest.raises(subprocess.CalledProcessError) as failure:
                cluster.shell(f"env -u {variable} fairlock acquire other")
            assert failure.value.returncode == REFUSED, variable


def test_status_looks_as_in_the_guide(cluster):
    def layout(text):
        """Hide the cluster ID, the versions, the numbers and the padding."""
        unpadded = re.sub(" +", " ", text)
        return re.sub(r"(?<= )([\d.]+|[0-9a-f]{16})(?=\s)", "N", unpadded)

    expected = layout(cluster.localize(cluster.steps["healthy"]))
    with cluster.running("raft"):
        wait_until(lambda: layout(cluster.fairlock("status")), f"^{re.escape(expected)}$")


def test_report_is_written_and_its_lock_released(cluster, start_report):
    with cluster.running():
        output = output_of(start_report(pages=2))
        assert output.startswith("page 0\npage 1\n")
        assert "lost the lock" not in output
        assert json.loads(cluster.fairlock("locks --json"))["count"] == 0


def test_report_is_not_written_while_the_key_is_busy(cluster, start_report):
    with cluster.running():
        # The lease far outlasts the `TIMEOUT` within which the program must finish.
        cluster.fairlock("acquire report --lease 600")

        output = output_of(start_report(pages=2))
        assert "the key is busy;" in output
        assert "page 0" not in output


def test_report_is_not_written_while_the_cluster_is_down(start_report):
    # No node listens outside of `cluster.running()`.
    output = output_of(start_report(pages=2))
    assert "cannot connect;" in output
    assert "page 0" not in output

    # The example must also print the cause, because a mistake in TLS looks like an outage.
    assert re.search(r"nothing was written: \w", output)


def test_short_lease_is_renewed_until_the_lock_is_lost(cluster, start_report):
    with cluster.running():
        # At about 50 ms for each page, the report is still unfinished when the lock is lost.
        report = start_report(pages=10_000)
        first_line = report.stdout.readline()
        assert first_line == "page 0\n"

        # Every guide's example requests a lease of 10 s.
        wait_for_renewal(cluster.fairlock, "report", lease=10)

        cluster.fairlock("release --force report")
        assert "lost the lock;" in output_of(report)


@pytest.mark.parametrize(
    ("guide", "program"),
    [("core/README.md", "report_test.rs"), ("bindings/c/README.md", "report_test.c")],
)
def test_tests_of_a_loss_and_an_outage_pass(sandbox, guide, program):
    """The suites of the other languages run the tests in their guides."""
    (sandbox.home / program).write_text(examples(guide)["tests"])
    build = [ROOT / "tests/docs/build-example", program]
    command = subprocess.check_output(build, cwd=sandbox.home, text=True).splitlines()
    output_of(sandbox.spawn(*command, **PIPES))


def test_script_that_locks_itself_is_renewed_and_skips_a_second_run(sandbox):
    def fairlock(arguments):
        return subprocess.check_output(["fairlock", *arguments.split()], env=sandbox.env)

    sandbox.serve()
    script = sandbox.home / "job.sh"
    # The appended `cat` keeps the script running until its input closes.
    script.write_text(examples("docs/migration.md")["script"] + "cat\n")
    script.chmod(0o755)

    # The first run takes the lock and keeps it.
    first = sandbox.spawn("./job.sh", stdin=subprocess.PIPE, **PIPES)
    first_line = first.stdout.readline()
    assert "working" in first_line
    wait_for_renewal(fairlock, "job", lease=30)  # The script uses the default lease.

    # A second run succeeds without doing the work.
    second = sandbox.spawn("./job.sh", stdin=subprocess.PIPE, **PIPES)
    assert "working" not in output_of(second)

    # The first run succeeds once its input is closed.
    output_of(first)
