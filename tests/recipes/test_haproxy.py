"""The HAProxy recipe, in front of a cluster of three nodes."""

from urllib.error import HTTPError

import pytest

import fairlock
from harness import RECIPES, eventually, urlopen

# The recipe's three nodes. Node n listens on port 7420 + n, and has its admin page on 7430 + n.
# The recipe names them `a`, `b` and `c`, and HAProxy itself listens on port 7420.
NODES = 1, 2, 3
PEERS = ",".join(f"127.0.0.1:{7420 + n}" for n in NODES)


def start_backend(sandbox, n, options, *, reachable=False):
    """Start node `n`. Unless it is `reachable`, clients can connect to it only through HAProxy."""
    port = 7420 + n
    unused_port = port + len(NODES)
    advertised = port if reachable else unused_port
    if "--cluster-mode" not in options:
        options += " --cluster-mode priority"
    return sandbox.serve(
        f"--peers {PEERS} --node 127.0.0.1:{port} --admin 127.0.0.1:{7430 + n} "
        f"--advertise 127.0.0.1:{advertised} --data-dir {n} {options}"
    )


def is_ready(sandbox, n):
    try:
        urlopen(f"http://127.0.0.1:{sandbox.ports[7430 + n]}/readyz").close()
    except HTTPError as error:
        error.close()
        return False
    return True


def start_backends(sandbox, options, *, reachable=False):
    nodes = [start_backend(sandbox, n, options, reachable=reachable) for n in NODES]
    eventually(lambda: all(is_ready(sandbox, n) for n in NODES))
    return nodes


def start_haproxy(sandbox, health_check="/healthz"):
    recipe = (RECIPES / "haproxy/haproxy.cfg").read_text()
    config = sandbox.home / "haproxy.cfg"
    config.write_text(sandbox.map_ports(recipe.replace("/healthz", health_check)))

    # `-db` keeps it in the foreground, and `-n` limits its connections.
    with (sandbox.home / "haproxy.log").open("w") as log:
        sandbox.spawn("haproxy", "-db", "-n", "200", "-f", config, stderr=log)
    eventually(lambda: sandbox.connect(7420))


def wait_for_haproxy_log(sandbox, text):
    eventually(lambda: text in (sandbox.home / "haproxy.log").read_text())


def test_haproxy_keeps_raft_node_without_leader(sandbox):
    """HAProxy must keep routing to a node that is healthy but not ready."""
    nodes = start_backends(sandbox, "--cluster-mode raft")

    # Only node 1 survives. Without a majority, the election lasts for as long as the test needs.
    for node in nodes[1:]:
        node.kill()
    eventually(lambda: not is_ready(sandbox, 1))

    start_haproxy(sandbox)
    # HAProxy staggers its first checks in the order of the servers, so it has now checked `a` too.
    wait_for_haproxy_log(sandbox, "fairlock/c is DOWN")
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        assert client.status().active is None


@pytest.mark.parametrize("is_service", [False, True], ids=["recipe", "like the chart's Service"])
def test_holder_behind_haproxy_returns_to_restarted_node(sandbox, is_service):
    """A Service routes only to ready nodes, so its clients must dial the advertised address."""
    # Only a returning holder can end the restarted node's wait for its peers.
    options = "--discovery-timeout 10m"
    nodes = start_backends(sandbox, options, reachable=is_service)
    start_haproxy(sandbox, health_check="/readyz" if is_service else "/healthz")

    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        lock = client.acquire("job", lease=600)  # The lease outlasts the test.

        # Stop the standbys first, so that the active node cannot hand off.
        for node in reversed(nodes):
            node.terminate()
            node.wait()
        wait_for_haproxy_log(sandbox, "has no server available")

        # The first node restarts alone, and becomes ready once the holder has reached it.
        start_backend(sandbox, 1, options, reachable=is_service)
        eventually(lambda: is_ready(sandbox, 1))
        assert lock.release()


def test_locks_behind_haproxy_survive_a_failover(sandbox):
    # Each grant reaches both standbys before its reply, so the failover cannot lose it.
    nodes = start_backends(sandbox, "--sync-standbys 2")
    start_haproxy(sandbox)

    # HAProxy balances in round robin, so these clients start at each node several times.
    clients = [fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) for _ in range(3 * len(NODES))]
    # The leases outlast the failover.
    locks = [client.acquire(f"job:{n}", lease=120) for n, client in enumerate(clients)]

    # The first peer is the active node.
    nodes[0].kill()
    for client, lock in zip(clients, locks, strict=True):
        with client:
            lock.renew()
            assert lock.release()
