"""Run real nodes from the rendered Helm chart, through the procedures in docs/kubernetes.md."""

import json
import re
import shutil

import pytest

from chart import EVERYTHING, Cluster
from conftest import BINARY, EXIT_REFUSED, status_of, succeed
from monitoring import Prometheus
from polling import wait_for

BOTH_MODES = pytest.mark.parametrize("mode", ["priority", "raft"])
pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def cluster(tmp_path, start):
    return Cluster(tmp_path, start)


def install(cluster, values):
    """Start a cluster, and return a function that asserts that it still holds its first lock."""
    cluster.apply(values)
    cluster.wait_until_ready()
    token = cluster.exec("acquire", "kept", "--lease", "1h").strip()
    return lambda: cluster.exec("renew", "kept", token, "--lease", "1h")


def mutual_tls_with_separate_ca(cluster):
    """Leave the authority only in a Secret of its own, and return the values for `tls`."""
    del cluster.secrets["fairlock-tls"]["ca.crt"]
    return {
        "existingSecret": "fairlock-tls",
        "caSecret": "fairlock-ca",
        "requireClientCertificates": True,
    }


def replace_volume(cluster, pod):
    cluster.stop(pod)
    shutil.rmtree(cluster.volume(pod))
    cluster.start(pod)


def add_member(cluster, pod, through="fairlock-0"):
    assert cluster.probe(pod, "liveness")
    assert not cluster.probe(pod, "readiness")

    cluster.exec("member", "add", cluster.address(pod), pod=through)
    cluster.wait_until_ready(pod)


@BOTH_MODES
def test_credentials_reach_running_pods(cluster, mode):
    tls = mutual_tls_with_separate_ca(cluster)
    install(cluster, EVERYTHING | {"mode": mode, "tls": tls})

    assert (cluster.volume("fairlock-0") / "raft").is_dir() == (mode == "raft")
    assert cluster.exec_as("app:one", "acquire", "app:1") == 0
    assert cluster.exec_as("app:one", "acquire", "other") == EXIT_REFUSED
    assert cluster.exec_as("cluster-secret-1", "acquire", "other") == EXIT_REFUSED
    metrics = f"http://{cluster.address('fairlock-0', 'admin')}/metrics"
    assert status_of(metrics) == 401

    # Changed Secrets take effect without a restart.
    users = cluster.secrets["fairlock-users"]
    users["users.toml"] = users["users.toml"].replace('"one"', '"two"')
    cluster.secrets["fairlock"] |= {"secret": "s1\n\ns2\n", "admin_secret": "a1\n\na2\n"}
    cluster.update_secrets()

    wait_for(
        lambda: cluster.exec_as("app:two", "run", "app:2", "--", "true") == 0, "the new password"
    )
    wait_for(lambda: cluster.exec_as("s2", "locks") == 0, "the new shared secret")
    wait_for(lambda: status_of(metrics, "a2") == 200, "the new admin secret")

    for pod in cluster.pods.values():
        # The server names a variable only to warn that it is misspelled or overrides a setting.
        assert not [line for line in pod.log if "FAIRLOCK_" in line or "all local users" in line]


@BOTH_MODES
def test_lock_survives_a_stop_of_all_pods(cluster, mode):
    values = EVERYTHING | {"mode": mode}
    assert_held = install(cluster, values)
    for name in reversed(list(cluster.pods)):
        cluster.stop(name)

    # A pod that waits for its peers receives no clients, and is not restarted.
    cluster.start("fairlock-2")
    assert cluster.probe("fairlock-2", "startup")
    assert cluster.probe("fairlock-2", "liveness")
    assert not cluster.probe("fairlock-2", "readiness")

    cluster.apply(values)
    cluster.wait_until_ready()
    assert_held()


def test_priority_mode_procedures(cluster):
    assert_held = install(cluster, EVERYTHING)

    # Scale up. Only the new list of peers restarts the three pods.
    assert len(cluster.apply(EVERYTHING | {"peerCount": 4})) == 3
    assert cluster.apply(EVERYTHING | {"replicas": 4}) == []
    cluster.wait_until_ready()

    # Replace a lost volume.
    replace_volume(cluster, "fairlock-0")
    cluster.wait_until_ready()

    # Scale down, in the opposite order.
    assert cluster.apply(EVERYTHING | {"peerCount": 4}) == []
    assert len(cluster.apply(EVERYTHING)) == 3

    cluster.exec("handoff", cluster.address("fairlock-1"))
    assert_held()


def test_lock_survives_the_restart_of_a_single_replica(cluster):
    assert_held = install(cluster, {"replicas": 1})
    assert cluster.apply({"replicas": 1, "settings": {"max_lease": "2h"}}) == ["fairlock-0"]
    assert_held()


def test_raft_mode_procedures(cluster):
    values = EVERYTHING | {"mode": "raft"}
    assert_held = install(cluster, values)

    # Scale up, without a restart.
    assert cluster.apply(values | {"replicas": 4}) == []
    add_member(cluster, "fairlock-3")

    # Replace a lost volume.
    replace_volume(cluster, "fairlock-1")
    add_member(cluster, "fairlock-1")

    # Scale down, without a restart.
    cluster.exec("member", "remove", cluster.address("fairlock-3"))
    assert cluster.apply(values) == []

    # A new setting restarts all three pods.
    assert len(cluster.apply(values | {"settings": {"max_lease": "2h"}})) == 3
    cluster.exec("handoff", cluster.address("fairlock-1"))
    assert_held()


@pytest.mark.parametrize(("mode", "survivor"), [("priority", "fairlock-0"), ("raft", "fairlock-1")])
def test_lock_survives_a_recovery_from_one_volume(cluster, mode, survivor):
    assert_held = install(cluster, EVERYTHING | {"mode": mode})
    others = [pod for pod in cluster.pods if pod != survivor]
    if mode == "priority":
        # Without preemption, the pod that remains need not be the active one.
        cluster.exec("handoff", cluster.address("fairlock-2"))
        assert cluster.apply(EVERYTHING | {"replicas": 1, "peerCount": 3}) == []
    else:
        wait_for(lambda: held(cluster, survivor) == 1, "replication")

    # Run the recovery job on the survivor's volume, first as a preview.
    values = EVERYTHING | {"mode": "raft"}
    for step, confirm in [("preview", False), ("recover", True)]:
        cluster.apply(values | {"recover": {"pod": survivor, "confirm": confirm}})
        assert not cluster.pods
        job = cluster.resources["Job", f"{survivor}-{step}"]
        arguments, env = cluster.container(survivor, job["spec"]["template"]["spec"])
        assert ("Recovered" in succeed(BINARY, *arguments, env=env)) == confirm

    # The other pods join with empty volumes.
    for pod in others:
        shutil.rmtree(cluster.volume(pod))
    cluster.apply(values)
    cluster.wait_until_ready(survivor)
    for pod in others:
        add_member(cluster, pod, through=survivor)
    assert_held()


def held(cluster, pod):
    """Return the number of locks in a pod's table."""
    nodes = json.loads(cluster.exec("status", "--json"))["nodes"]
    return next(node["held"] for node in nodes if node["server"] == cluster.address(pod))


@BOTH_MODES
def test_probes_and_prometheus_follow_admin_tls(cluster, mode):
    tls = mutual_tls_with_separate_ca(cluster)
    values = EVERYTHING | {"mode": mode, "tls": tls}
    assert_held = install(cluster, values)

    # Unlike TLS between the nodes, the setting can be enabled by a rolling update.
    assert len(cluster.apply(values | {"settings": {"admin_tls": True}})) == 3
    assert_held()
    assert cluster.probe("fairlock-0", "startup")
    assert cluster.probe("fairlock-0", "liveness")
    assert status_of(f"http://{cluster.address('fairlock-0', 'admin')}/healthz") == 400

    prometheus = Prometheus(cluster)
    wait_for(lambda: len(prometheus.query("up == 1")) == 3, "a scrape of each pod")


@BOTH_MODES
def test_dashboard_and_alerts_work_on_real_metrics(cluster, mode):
    install(cluster, EVERYTHING | {"mode": mode})
    prometheus = Prometheus(cluster)
    # A rate needs two samples.
    wait_for(lambda: len(prometheus.query("rate(fairlock_grants_total[1m])")) == 3, "two scrapes")

    assert {one["instance"] for one in prometheus.query("up == 1")} == set(cluster.pods)

    dashboard = json.loads(
        cluster.resources["ConfigMap", "fairlock-dashboard"]["data"]["fairlock.json"]
    )
    variables = {
        variable["name"]: variable["query"] for variable in dashboard["templating"]["list"]
    }
    metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variables["job"]).groups()
    (job,) = {one[label] for one in prometheus.query(metric)}

    check_that_mistakes_are_detected(prometheus, job)
    check_queries(prometheus, dashboard, job, mode)
    check_alerts_for_a_stopped_pod(prometheus, cluster)


def check_that_mistakes_are_detected(prometheus, job):
    """Otherwise `check_queries` could pass without checking anything."""
    for query, shown, expected in [
        ("fairlock_typo{JOB} > 0", [], "fairlock_typo"),
        ("fairlock_ready == 0", [], "fairlock_ready"),
        ('fairlock_role{JOB, role=~"active|typo"}', [], "fairlock_role:role=typo"),
        ("sum by (peer) (fairlock_ready{JOB})", [], "peer"),
        ("sum by (job) (fairlock_ready{JOB})", ["instance"], "instance"),
    ]:
        assert prometheus.missing(query.replace("JOB", f'job="{job}"'), job, shown) == {expected}


def check_queries(prometheus, dashboard, job, mode):
    """Check that the nodes export everything that the panels and the rules use."""

    def check(query, shown):
        """Assert that the query lacks nothing, unless it is for the other mode."""
        missing = prometheus.missing(query, job, shown)
        other_mode = (
            "fairlock_raft_" if mode == "priority" else "fairlock_cluster_mode:mode=priority"
        )
        assert [name for name in missing if not name.startswith(other_mode)] == [], query
        return not missing

    for panel in dashboard["panels"]:
        for target in panel["targets"] if panel["type"] != "row" else []:
            query = target["expr"].replace("$job", job).replace("$__rate_interval", "1m")
            if check(query, re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", ""))):
                assert prometheus.query(query), f"no data for {query}"

    for rule in prometheus.rules():
        check(rule["query"], re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))


def check_alerts_for_a_stopped_pod(prometheus, cluster):
    def active():
        return {
            rule["name"]
            for rule in prometheus.rules()
            if (rule["health"], rule["state"]) != ("ok", "inactive")
        }

    wait_for(lambda: not active(), "a healthy cluster without alerts")

    cluster.stop("fairlock-2")
    wait_for(
        lambda: active() >= {"FairlockNodeDown", "FairlockPeerDown"}, "alerts for a stopped pod"
    )
