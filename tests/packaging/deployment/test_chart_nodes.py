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
# The chart's default.
REPLICAS = 3
# Changes the pods' arguments, and still allows the lease of one hour that `install` uses.
NEW_SETTING = {"settings": {"max_lease": "2h"}}

# The tests start and restart several pods, so they get three times the suite's usual limit.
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
    """Add a running pod to a Raft cluster. Until then, it must be live but not ready."""
    assert cluster.probe(pod, "liveness")
    assert not cluster.probe(pod, "readiness")

    cluster.exec("member", "add", cluster.address(pod), pod=through)
    cluster.wait_until_ready(pod)


@BOTH_MODES
def test_credentials_reach_running_pods(cluster, mode):
    tls = mutual_tls_with_separate_ca(cluster)
    install(cluster, EVERYTHING | {"mode": mode, "tls": tls})
    assert (cluster.volume("fairlock-0") / "raft").is_dir() == (mode == "raft")

    # The initial credentials, from `Cluster.secrets`, limit the user `app` to the prefix `app:`.
    assert cluster.exec_as("app:one", "acquire", "app:1") == 0
    assert cluster.exec_as("app:one", "acquire", "other") == EXIT_REFUSED
    assert cluster.exec_as("cluster-secret-1", "acquire", "other") == EXIT_REFUSED
    metrics = f"http://{cluster.address('fairlock-0', 'admin')}/metrics"
    assert status_of(metrics) == 401

    # Changed Secrets take effect without a restart. The server rejects a file in which secrets of
    # under 16 bytes are not separated by a blank line.
    users = cluster.secrets["fairlock-users"]
    users["users.toml"] = users["users.toml"].replace('"one"', '"two"')
    cluster.secrets["fairlock"] |= {"secret": "s1\n\ns2\n", "admin_secret": "a1\n\na2\n"}
    cluster.update_secrets()

    wait_for(
        lambda: cluster.exec_as("app:two", "run", "app:2", "--", "true") == 0, "the new password"
    )
    wait_for(lambda: cluster.exec_as("s2", "locks") == 0, "the new shared secret")
    for name in cluster.pods:
        url = f"http://{cluster.address(name, 'admin')}/metrics"
        wait_for(lambda: status_of(url, "a2") == 200, f"the new admin secret on {name}")

    log = "".join(line for pod in cluster.pods.values() for line in pod.log)
    # The server names a variable only to warn that it is misspelled or overrides a setting.
    assert "FAIRLOCK_" not in log
    # It also warns if the mode of a mounted Secret is too permissive.
    assert "all local users" not in log


@BOTH_MODES
def test_lock_survives_a_stop_of_all_pods(cluster, mode):
    values = EVERYTHING | {"mode": mode}
    assert_held = install(cluster, values)
    for name in reversed(list(cluster.pods)):
        cluster.stop(name)

    # A pod that waits for its peers receives no clients, and is not restarted. In priority mode, it
    # waits for `discovery_timeout`, whose default of 30 s leaves ample time for the probes.
    cluster.start("fairlock-2")
    assert cluster.probe("fairlock-2", "startup")
    assert cluster.probe("fairlock-2", "liveness")
    assert not cluster.probe("fairlock-2", "readiness")

    # Applying the same values starts the other pods.
    cluster.apply(values)
    cluster.wait_until_ready()
    assert_held()


def test_lock_survives_scaling_and_a_lost_volume_in_priority_mode(cluster):
    assert_held = install(cluster, EVERYTHING)

    # Scale up. Only the new list of peers restarts the three pods.
    restarted = cluster.apply(EVERYTHING | {"peerCount": REPLICAS + 1})
    assert len(restarted) == REPLICAS
    restarted = cluster.apply(EVERYTHING | {"replicas": REPLICAS + 1})
    assert restarted == []
    cluster.wait_until_ready()

    # Replace a lost volume.
    replace_volume(cluster, "fairlock-0")
    cluster.wait_until_ready()

    # Scale down, in the opposite order.
    restarted = cluster.apply(EVERYTHING | {"peerCount": REPLICAS + 1})
    assert restarted == []
    restarted = cluster.apply(EVERYTHING)
    assert len(restarted) == REPLICAS

    # Renew the lock on the second pod. The restarts may already have made it active.
    cluster.exec("handoff", cluster.address("fairlock-1"))
    assert_held()


def test_lock_survives_the_restart_of_a_single_replica(cluster):
    assert_held = install(cluster, {"replicas": 1})
    restarted = cluster.apply({"replicas": 1} | NEW_SETTING)
    assert restarted == ["fairlock-0"]
    assert_held()


def test_lock_survives_scaling_and_a_lost_volume_in_raft_mode(cluster):
    values = EVERYTHING | {"mode": "raft"}
    assert_held = install(cluster, values)

    # Scale up, without a restart.
    restarted = cluster.apply(values | {"replicas": REPLICAS + 1})
    assert restarted == []
    add_member(cluster, "fairlock-3")

    # Replace a lost volume.
    replace_volume(cluster, "fairlock-1")
    add_member(cluster, "fairlock-1")

    # Scale down, without a restart.
    cluster.exec("member", "remove", cluster.address("fairlock-3"))
    restarted = cluster.apply(values)
    assert restarted == []

    # A new setting restarts all three pods.
    restarted = cluster.apply(values | NEW_SETTING)
    assert len(restarted) == REPLICAS

    # Renew the lock on the second pod. The restarts may already have made it active.
    cluster.exec("handoff", cluster.address("fairlock-1"))
    assert_held()


def held(cluster, pod):
    """Return the number of locks in a pod's table."""
    nodes = json.loads(cluster.exec("status", "--json"))["nodes"]
    return next(node["held"] for node in nodes if node["server"] == cluster.address(pod))


def run_recovery_job(cluster, values, pod, confirm):
    """Upgrade with `recover`, which must stop all pods. Run the Job, and return its output."""
    cluster.apply(values | {"recover": {"pod": pod, "confirm": confirm}})
    assert not cluster.pods

    job = cluster.resources["Job", f"{pod}-recover" if confirm else f"{pod}-preview"]
    arguments, env = cluster.container(pod, job["spec"]["template"]["spec"])
    return succeed(BINARY, *arguments, env=env)


@pytest.mark.parametrize(
    ("original_mode", "survivor"), [("priority", "fairlock-0"), ("raft", "fairlock-1")]
)
def test_lock_survives_a_recovery_from_one_volume(cluster, original_mode, survivor):
    """Follow "Recovering" in docs/kubernetes.md, which turns either mode into a Raft cluster."""
    assert_held = install(cluster, EVERYTHING | {"mode": original_mode})
    others = [pod for pod in cluster.pods if pod != survivor]

    # Make sure that the survivor's volume has the lock.
    if original_mode == "priority":
        # The guide scales down to the first pod, to which the active one hands off as it stops.
        # Make another pod active first, so that this handoff is needed. Keeping `peerCount`
        # prevents a restart of the survivor.
        cluster.exec("handoff", cluster.address("fairlock-2"))
        restarted = cluster.apply(EVERYTHING | {"replicas": 1, "peerCount": REPLICAS})
        assert restarted == []
    else:
        wait_for(lambda: held(cluster, survivor) == 1, "replication")

    # Preview the recovery, and then confirm it. The chart requires Raft mode from here on.
    raft_values = EVERYTHING | {"mode": "raft"}
    preview = run_recovery_job(cluster, raft_values, survivor, confirm=False)
    assert "Recovered" not in preview
    recovery = run_recovery_job(cluster, raft_values, survivor, confirm=True)
    assert "Recovered" in recovery

    # The other pods join with empty volumes.
    for pod in others:
        shutil.rmtree(cluster.volume(pod))
    cluster.apply(raft_values)
    cluster.wait_until_ready(survivor)
    for pod in others:
        add_member(cluster, pod, through=survivor)
    assert_held()


@BOTH_MODES
def test_probes_and_prometheus_follow_admin_tls(cluster, mode):
    tls = mutual_tls_with_separate_ca(cluster)
    values = EVERYTHING | {"mode": mode, "tls": tls}
    assert_held = install(cluster, values)

    # Unlike TLS between the nodes, the setting can be enabled by a rolling update.
    restarted = cluster.apply(values | {"settings": {"admin_tls": True}})
    assert len(restarted) == REPLICAS
    assert_held()

    # The probes and Prometheus now use HTTPS, and a plain request is refused.
    assert cluster.probe("fairlock-0", "startup")
    assert cluster.probe("fairlock-0", "liveness")
    assert status_of(f"http://{cluster.address('fairlock-0', 'admin')}/healthz") == 400

    prometheus = Prometheus(cluster)
    wait_for(lambda: len(prometheus.query("up == 1")) == REPLICAS, "a scrape of each pod")


@BOTH_MODES
def test_dashboard_and_alerts_work_on_real_metrics(cluster, mode):
    install(cluster, EVERYTHING | {"mode": mode})
    prometheus = Prometheus(cluster)

    # A rate needs two samples.
    rate = "rate(fairlock_grants_total[1m])"
    wait_for(lambda: len(prometheus.query(rate)) == REPLICAS, "two scrapes")
    assert {one["instance"] for one in prometheus.query("up == 1")} == set(cluster.pods)

    config_map = cluster.resources["ConfigMap", "fairlock-dashboard"]
    dashboard = json.loads(config_map["data"]["fairlock.json"])
    job = job_of(dashboard, prometheus)

    check_that_mistakes_are_detected(prometheus, job)
    check_panels(prometheus, dashboard, job, mode)
    check_rules(prometheus, job, mode)
    check_alerts_for_a_stopped_pod(prometheus, cluster)


def job_of(dashboard, prometheus):
    """Return the only value that Grafana would offer for the dashboard's variable `$job`."""
    (variable,) = [one for one in dashboard["templating"]["list"] if one["name"] == "job"]
    metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]).groups()
    (job,) = {labels[label] for labels in prometheus.query(metric)}
    return job


def check_that_mistakes_are_detected(prometheus, job):
    """Otherwise `check_panels` and `check_rules` could pass without checking anything."""

    def missing(query, shown=()):
        return prometheus.missing(query.replace("JOB", f'job="{job}"'), job, shown)

    assert missing("fairlock_typo{JOB} > 0") == {"fairlock_typo"}
    assert missing("fairlock_ready == 0") == {"fairlock_ready"}, "no selector for the job"
    assert missing('fairlock_role{JOB, role=~"active|typo"}') == {"fairlock_role:role=typo"}
    assert missing("sum by (peer) (fairlock_ready{JOB})") == {"peer"}
    assert missing("sum by (job) (fairlock_ready{JOB})", shown=["instance"]) == {"instance"}


def unexpected(missing, mode):
    """Return the names in `missing`, except those that only the other mode exports."""
    prefix = "fairlock_raft_" if mode == "priority" else "fairlock_cluster_mode:mode=priority"
    return [name for name in missing if not name.startswith(prefix)]


def check_panels(prometheus, dashboard, job, mode):
    """Check that the nodes export everything that the panels use, and that the panels have data."""
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    for panel in panels:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", job).replace("$__rate_interval", "1m")
            shown = re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", ""))
            missing = prometheus.missing(query, job, shown)
            assert unexpected(missing, mode) == [], query

            # A query for the other mode may be empty.
            if not missing:
                assert prometheus.query(query), f"no data for {query}"


def check_rules(prometheus, job, mode):
    """Check that the nodes export everything that the alert rules use."""
    for rule in prometheus.rules():
        shown = re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))
        missing = prometheus.missing(rule["query"], job, shown)
        assert unexpected(missing, mode) == [], rule["query"]


def check_alerts_for_a_stopped_pod(prometheus, cluster):
    def active():
        """Return the alerts that are pending or firing, or lack a successful evaluation."""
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
