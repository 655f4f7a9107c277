"""The embedded cluster of `fairlock.testing`: its addresses and settings, and failover."""

import contextlib
import threading
from pathlib import Path

import pytest

import fairlock
from conftest import TIMEOUT, until
from fairlock.testing import Cluster


class BackgroundAcquire:
    """Acquires a key on a separate thread."""

    def __init__(self, client: fairlock.Client, key: str) -> None:
        self.lock: fairlock.Lock | None = None
        self.thread = threading.Thread(target=self.wait, args=(client, key), daemon=True)
        self.thread.start()

    def wait(self, client: fairlock.Client, key: str) -> None:
        # The limit spans a failover. It only ends the thread if the test fails.
        self.lock = client.acquire(key, wait=3 * TIMEOUT)

    def granted(self) -> fairlock.Lock:
        self.thread.join(TIMEOUT)
        assert self.lock is not None
        return self.lock


def check_status(cluster: Cluster, client: fairlock.Client, other: fairlock.Client) -> None:
    """Check that the cluster is healthy, and that both clients have reached it."""
    status = client.status()
    assert status.peers == cluster.addresses
    assert status.voters is None  # Only a Raft cluster has voters.
    assert status.preemption_suspended is False
    assert status.problem is None
    assert status.version == fairlock.__version__

    assert status.cluster_id is not None
    assert len(status.cluster_id) == 16  # 64 bits in hexadecimal.
    assert status.cluster_id == other.status().cluster_id


@pytest.mark.parametrize("method", ["stop", "kill"])
def test_holder_and_waiter_survive_failover(fairlock_cluster: Cluster, method: str) -> None:
    first, second, third = fairlock_cluster.addresses  # In order of priority.
    assert fairlock_cluster.active() == first

    with (
        fairlock.Client(fairlock_cluster.addresses) as client,
        # This client knows only a standby, so it has to discover the other nodes.
        fairlock.Client(third) as other,
    ):
        check_status(fairlock_cluster, client, other)

        lock = client.acquire("order:42")
        waiting = BackgroundAcquire(other, "order:42")
        until(lambda: client.waiters("order:42").count == 1)
        fairlock_cluster.settle()

        # The second node takes over, with the same holder.
        getattr(fairlock_cluster, method)(first)
        assert fairlock_cluster.settle() == second
        assert lock.held
        assert client.inspect("order:42").token == lock.token
        assert waiting.lock is None

        assert lock.release()
        assert waiting.granted().token > lock.token


@pytest.mark.parametrize("method", ["stop", "kill"])
def test_queue_keeps_its_order_across_failover(method: str) -> None:
    # Enough waiters that they are unlikely to reconnect in their order by chance.
    waiter_count = 6

    with contextlib.ExitStack() as stack:
        # The grace period is generous, so that a busy machine costs no waiter its position.
        cluster = stack.enter_context(Cluster(2, failover_grace=TIMEOUT))
        first, second = cluster.addresses
        holder = stack.enter_context(fairlock.Client(cluster.addresses))
        lock = holder.acquire("order:42")

        waiters: list[BackgroundAcquire] = []
        for _ in range(waiter_count):
            client = stack.enter_context(fairlock.Client(cluster.addresses))
            waiters.append(BackgroundAcquire(client, "order:42"))
            until(lambda: holder.waiters("order:42").count == len(waiters))

        # Only a grant waits for the standby, which then also has the earlier changes to the queue.
        holder.acquire("barrier").release()
        getattr(cluster, method)(first)
        assert cluster.active() == second

        # A waiter that had moved ahead would keep the key from the one that is due.
        for waiter in waiters:
            assert lock.release()
            lock = waiter.granted()
        assert lock.release()


def test_restarted_node_preempts() -> None:
    with Cluster(2) as cluster, fairlock.Client(cluster.addresses) as client:
        first, second = cluster.addresses
        lock = client.acquire("order:42")

        cluster.stop(first)
        assert cluster.active() == second

        cluster.start(first)
        until(lambda: cluster.settle() == first)
        assert lock.release()


def test_cluster_with_a_secret_restarts_from_its_data_dir(tmp_path: Path) -> None:
    with (
        Cluster(2, secret="sesame", data_dir=tmp_path) as cluster,
        fairlock.Client(cluster.addresses, secret="sesame") as client,
    ):
        token = client.acquire("key", lease=600).detach()  # The lease outlasts the test.

        # Stop the standby first, so that the active node does not hand off.
        for address in reversed(cluster.addresses):
            cluster.stop(address)
        for address in reversed(cluster.addresses):
            cluster.start(address)

        cluster.settle()
        assert client.inspect("key").token == token


def test_cluster_ignores_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Either variable would keep the cluster's own clients from reaching its nodes."""
    monkeypatch.setenv("FAIRLOCK_TLS", "true")
    monkeypatch.setenv("FAIRLOCK_SECRET_FILE", "missing")
    with Cluster(2) as cluster:
        assert cluster.active() == cluster.addresses[0]


def test_cluster_logs_in_as_a_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """To find its active node, the cluster must use the login in the environment."""
    # The Argon2 hash of "open sesame".
    digest = "tSnFE53Ja1y5T/yiEkeNZw$xasvPHOCg0mi8a94rDeU4vVO6CenRPXjmZfzTIXg1+k"
    users = tmp_path / "users.toml"
    users.write_text(f"""
        [[user]]
        name = "billing"
        secret_hash = "$argon2id$v=19$m=19456,t=2,p=1${digest}"
        key_prefixes = [""]
        permissions = ["inspect"]
    """)

    monkeypatch.setenv("FAIRLOCK_SECRET", "billing:open sesame")
    with Cluster(2, users_file=users, cluster_secret="secret-of-the-peers") as cluster:
        assert cluster.active() == cluster.addresses[0]


def test_free_address_is_unique_and_has_no_listener() -> None:
    count = 20
    addresses = [fairlock.Server.free_address() for _ in range(count)]
    assert len(set(addresses)) == count

    with (
        fairlock.Client(addresses[0], retry_for=0) as client,
        pytest.raises(fairlock.ConnectionFailed),
    ):
        client.status()


def test_invalid_cluster_settings_are_rejected() -> None:
    address = fairlock.Server.free_address()
    for peers in (["a:1", "b:1"], "a:1,b:1"):
        with pytest.raises(
            ValueError, match=r"`node` is `c:1`: must be one of `peers` \(a:1,b:1\)"
        ):
            fairlock.Server(peers=peers, node="c:1")

    with pytest.raises(ValueError, match="appears twice"):
        fairlock.Server(peers=[address, address], node=address)

    with pytest.raises(ValueError, match="requires `peers`"):
        fairlock.Server(node=address)

    with pytest.raises(TypeError):
        fairlock.Server(peers=[1, 2], node=address)  # type: ignore[list-item]
