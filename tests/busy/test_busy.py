"""Every client keeps its locks in a busy process.

A driver's last two arguments are a workload and a lease in seconds. It acquires a renewed lock with
that lease, runs the workload, and releases the lock. It fails if it lost the lock or a call failed.

    spin   100 threads or tasks compute for the length of the lease. Threads first sleep for 1 s,
           because starting one is slow while others spin.
    burst  30,000 concurrent calls each acquire and release their own key. Their lease is an hour,
           so that a slow machine adds no renewals.
"""

import os
import re
import subprocess
from http.client import HTTPConnection

import pytest

# The number of calls in a burst, as in the drivers.
PAIRS = 30_000
# An acquire and a release for each call.
BURST_REQUESTS = 2 * PAIRS
# A generous margin for renewals and retransmissions. It still catches a flood.
MAX_BURST_REQUESTS = 2 * BURST_REQUESTS

# In seconds. A shorter lease is stricter, and also shortens the spinning. These two are empirical
# margins for a loaded machine.
SPIN_LEASE = 6
BURST_LEASE = 10
# Go needs the default lease, because its client takes turns with the other goroutines, and a round
# of them takes about 2 s.
GO_SPIN_LEASE = 30
# Only ends a driver that hangs.
TIMEOUT = 300


class Server:
    """A running server, whose addresses are in the first two lines of its output."""

    def __init__(self, output):
        self.address = output.readline().split("listening on ")[1].strip()
        self.admin = output.readline().split("admin on ")[1].strip()

    def requests(self):
        """Return the number of completed requests, by their labels."""
        connection = HTTPConnection(self.admin)
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()

        counters = re.findall(r"^fairlock_requests_total{(.*)} (\d+)$", metrics, re.MULTILINE)
        return {labels: int(count) for labels, count in counters}


@pytest.fixture
def server():
    options = ["--ephemeral", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]
    command = [os.environ["FAIRLOCK_BIN"], "serve", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Server(process.stdout)
        finally:
            process.kill()


@pytest.fixture
def driver(language):
    """Build the driver of the test's `language` parameter, and return its command."""
    script = f"""
        . packaging/common.sh && . tests/conformance/drivers.sh || exit
        if has_toolchain {language} busy; then driver_command {language} busy; fi
    """
    command = subprocess.check_output(["bash", "-c", script], text=True).splitlines()
    if not command:
        pytest.skip("the toolchain is missing")
    return command


def run_driver(server, *command):
    """Run a driver against the server, and return its exit status."""
    environment = os.environ | {"FAIRLOCK_SERVERS": server.address}
    return subprocess.run(map(str, command), env=environment, timeout=TIMEOUT).returncode


@pytest.mark.parametrize(
    "language", ["rust", "python", "python-asyncio", "node", "go", "java", "c"]
)
def test_lock_survives_100_busy_threads_or_tasks_on_one_core(language, driver, server):
    """The spinning lasts a whole lease, so the lock expires if it starves the client's renewals."""
    lease = GO_SPIN_LEASE if language == "go" else SPIN_LEASE
    core = min(os.sched_getaffinity(0))

    status = run_driver(server, "taskset", "--cpu-list", core, *driver, "spin", lease)

    requests = server.requests()
    assert status == 0, f"the driver lost its lock or failed, after {requests}"
    # The server omits counters that are zero, so this shows that the client renewed the lock.
    assert any("renew" in labels for labels in requests)


# The blocking APIs would need 30,000 threads.
@pytest.mark.parametrize("language", ["rust", "python-asyncio", "node", "go", "java-async", "c"])
def test_burst_neither_loses_a_lock_nor_floods_the_server(driver, server):
    """Renewals could wait behind the client's backlog until the lock is lost.

    That takes most of BURST_LEASE, so a burst that ends sooner needs no renewal to pass.
    """
    status = run_driver(server, *driver, "burst", BURST_LEASE)

    requests = server.requests()
    assert status == 0, f"the driver lost its lock or failed, after {requests}"
    # A client that takes its own backlog for a stalled server could multiply it by retransmitting.
    assert BURST_REQUESTS <= sum(requests.values()) <= MAX_BURST_REQUESTS, requests
