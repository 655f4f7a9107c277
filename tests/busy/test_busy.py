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
# In seconds.
DEFAULT_LEASE = 30
SPIN_LEASE = 6
BURST_LEASE = 10
# Only ends a driver that hangs.
TIMEOUT = 300


class Server:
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
    """Build the driver of a language, and return its command."""
    script = f"""
        . packaging/common.sh && . tests/conformance/drivers.sh || exit
        ! has_toolchain {language} busy || driver_command {language} busy
    """
    command = subprocess.check_output(["bash", "-c", script], text=True).splitlines()
    return command or pytest.skip("the toolchain is missing")


def run(server, *command):
    """Run a driver, which must succeed. Return the server's counts of requests."""
    environment = os.environ | {"FAIRLOCK_SERVERS": server.address}
    status = subprocess.run(map(str, command), env=environment, timeout=TIMEOUT).returncode
    requests = server.requests()
    print(requests)
    assert status == 0
    return requests


@pytest.mark.parametrize(
    "language", ["rust", "python", "python-asyncio", "node", "go", "java", "c"]
)
def test_lock_survives_100_busy_threads_on_one_core(language, driver, server):
    # A shorter lease is both stricter and faster. Go needs the default one, because its client
    # takes turns with the other goroutines, and a round of them takes about 2 s.
    lease = DEFAULT_LEASE if language == "go" else SPIN_LEASE
    core = min(os.sched_getaffinity(0))

    requests = run(server, "taskset", "--cpu-list", core, *driver, "spin", lease)

    # The server omits counters that are zero, so this shows that the client renewed the lock.
    assert any("renew" in labels for labels in requests)


# The blocking APIs would need 30,000 threads.
@pytest.mark.parametrize("language", ["rust", "python-asyncio", "node", "go", "java-async", "c"])
def test_burst_sends_at_most_twice_the_requests_needed_and_costs_no_lock(driver, server):
    # A client that takes its own backlog for a stalled server could multiply it by retransmitting.
    needed = 2 * PAIRS  # An acquire and a release for each key.
    requests = run(server, *driver, "burst", BURST_LEASE)
    assert needed <= sum(requests.values()) <= 2 * needed
