"""The HAProxy recipe, in front of a cluster of three nodes."""

from urllib.error import HTTPError

import pytest

import fairlock
from harness import RECIPES, eventually, urlopen


def start_backend(sandbox, n, options, *, reachable=False):
    """Start one of the three nodes behind HAProxy. By default, it advertises an unused port."""
    return sandbox.serve(
        f"--peers 127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423 --node 127.0.0.1:742{n} "
        f"--admin 127.0.0.1:743{n} --advertise 127.0.0.1:742{n if reachable else n + 3} "
        f"--data-dir {n} {options}"
    )


def is_ready(sandbox, n):
    try:
        urlopen(f"http://127.0.0.1:{sandbox.ports[7430 + n]}/readyz").close()
    except HTTPError as error:
        error.close()
        return False
    return True


def start_backends(sandbox, options, *, reachable=False):
    nodes = [start_backend(sandbox, n, options, reachable=reachable) for n in (1, 2, 3)]
    eventually(lambda: all(is_ready(sandbox, n) for n in (1, 2, 3)))
    return nodes


def start_haproxy(sandbox, edit=lambda recipe: recipe):
    """Start HAProxy, and return a function that waits until it has logged a text."""
    config = sandbox.home / "haproxy.cfg"
    log = sandbox.home / "haproxy.log"
    config.write_text(sandbox.map_ports(edit((RECIPES / "haproxy/haproxy.cfg").read_text())))
    with log.open("w") as stderr:
        sandbox.spawn("haproxy", "-db", "-n", "200", "-f", config, stderr=stderr)
    eventually(lambda: sandbox.connect(7420))
    return lambda text: eventually(lambda: text in log.read_text())


def test_haproxy_keeps_raft_node_without_leader(sandbox):
    """HAProxy must keep routing to a node that is healthy but not ready."""
    # Without a majority, the election lasts for as long as the test needs.
    for node in start_backends(sandbox, "--cluster-mode raft")[1:]:
        node.kill()
    eventually(lambda: not is_ready(sandbox, 1))

    wait_for_log = start_haproxy(sandbox)
    # HAProxy staggers its first checks in the order of the servers, so it has now checked `a` too.
    wait_for_log("fairlock/c is DOWN")
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        assert client.status().active is None


@pytest.mark.parametrize("is_service", [False, True], ids=["recipe", "like the chart's Service"])
def test_holder_behind_haproxy_returns_to_restarted_node(sandbox, is_service):
    """A Service routes only to ready nodes, so its clients must dial the advertised address."""
    # Only a returning holder can end the restarted node's wait for its peers.
    options = "--discovery-timeout 10m"
    nodes = start_backends(sandbox, options, reachable=is_service)
    check = "/readyz" if is_service else "/healthz"
    wait_for_log = start_haproxy(sandbox, lambda recipe: recipe.replace("/healthz", check))

    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        lock = client.acquire("job", lease=600)  # The lease outlasts the test.

        # Stop the standbys first, so that the active node cannot hand off.
        for node in reversed(nodes):
            node.terminate()
            node.wait()
        wait_for_log("has no server available")

        # The first node restarts alone, and becomes ready once the holder has reached it.
        start_backend(sandbox, 1, options, reachable=is_service)
        eventually(lambda: is_ready(sandbox, 1))
        assert lock.release()


def test_haproxy_across_failover(sandbox):
    # Each grant reaches both standbys before its reply, so the failover cannot lose it.
    nodes = start_backends(sandbox, "--sync-standbys 2")
    start_haproxy(sandbox)

    # HAProxy balances in round robin, so the nine clients cover all three nodes.
    clients = [fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) for _ in range(9)]
    locks = [client.acquire(f"job:{n}", lease=120) for n, client in enumerate(clients)]

    # The first peer is the active node.
    nodes[0].kill()
    for client, lock in zip(clients, locks, strict=True):
        with client:
            lock.renew()
            assert lock.release()
