"""Run real nodes from the rendered Helm chart, through the procedures in docs/kubernetes.md."""

import json
import re
import shutil
import urllib.parse
import urllib.request

import pytest
import yaml

from chart import EVERYTHING, Cluster, selects
from conftest import BINARY, EXIT_REFUSED, TIMEOUT, loopback, require, status_of, succeed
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
    tls = {
        "existingSecret": "fairlock-tls",
        "caSecret": "fairlock-ca",
        "requireClientCertificates": True,
    }
    del cluster.secrets["fairlock-tls"]["ca.crt"]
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
def test_cold_start(cluster, mode):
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


def test_one_replica(cluster):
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
def test_recover(cluster, mode, survivor):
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


class Prometheus:
    """A Prometheus server with the configuration that the operator derives from the chart."""

    def __init__(self, cluster):
        monitor = cluster.resources["ServiceMonitor", "fairlock"]["spec"]
        (endpoint,) = monitor["endpoints"]
        services = [item for (kind, _), item in cluster.resources.items() if kind == "Service"]
        (service,) = [
            item for item in services if selects(monitor["selector"]["matchLabels"], item)
        ]
        (port,) = [
            port["targetPort"]
            for port in service["spec"]["ports"]
            if port["name"] == endpoint["port"]
        ]

        names = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
        credentials = endpoint["authorization"]["credentials"]
        scrape = {
            "job_name": service["metadata"]["name"],
            "scheme": endpoint["scheme"],
            "metrics_path": endpoint["path"],
            "authorization": {
                "type": endpoint["authorization"]["type"],
                # Like the Prometheus Operator. Prometheus trims a file, but not this value.
                "credentials": cluster.secrets[credentials["name"]][credentials["key"]],
            },
            "static_configs": [
                {
                    "targets": [cluster.address(pod, port)],
                    "labels": {"__meta_kubernetes_pod_name": pod},
                }
                for pod in cluster.pods
            ],
            "relabel_configs": [
                {names.get(key, key): step[key] for key in step} for step in endpoint["relabelings"]
            ],
        }
        if tls := endpoint.get("tlsConfig"):
            source = tls["ca"]["secret"]
            ca_file = cluster.directory / "prometheus-ca.crt"
            ca_file.write_text(cluster.secrets[source["name"]][source["key"]])
            scrape["tls_config"] = {"ca_file": str(ca_file), "server_name": tls["serverName"]}

        rules = cluster.directory / "rules.yaml"
        rules.write_text(yaml.safe_dump(cluster.resources["PrometheusRule", "fairlock"]["spec"]))
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = cluster.directory / "prometheus.yaml"
        config.write_text(
            yaml.safe_dump(
                {"global": intervals, "rule_files": [str(rules)], "scrape_configs": [scrape]}
            )
        )

        self.address = f"{loopback()}:9090"
        options = {
            "config.file": config,
            "storage.tsdb.path": cluster.directory / "tsdb",
            "web.listen-address": self.address,
        }
        cluster.spawn(
            [f"--{name}={value}" for name, value in options.items()],
            {},
            program=[require("prometheus")],
        )
        wait_for(self.is_ready, "the start of Prometheus")

    def is_ready(self):
        try:
            return status_of(f"http://{self.address}/-/ready") == 200
        except OSError:
            return False

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=TIMEOUT) as response:
            return json.load(response)["data"]

    def query(self, query):
        """Return the labels of each series in the result."""
        return [series["metric"] for series in self.get("query", query=query)["result"]]

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def missing(self, query, job, shown=()):
        """Return the metrics, labels and label values that a query needs and the nodes lack.

        PromQL treats those as empty results, so running the query does not reveal them. `shown`
        are the labels that a legend or an annotation takes from the result.
        """
        self.query(query)

        selector = r"(\w+)\{([^}]*)\}"
        grouping = r"\b(by|on) \(([^)]*)\)"
        # Any other word that is not a function is a metric without a selector for the job.
        rest = re.sub(
            rf"{selector}|{grouping}|\[\w+\]|\w+\(|\b(sum|max|and|or|unless)\b", " ", query
        )
        missing = set(re.findall(r"[a-z_]\w*", rest))

        labels = set()
        for metric, matchers in re.findall(selector, query):
            series = self.query(metric) if f'job="{job}"' in matchers else []
            if not series:
                missing.add(metric)
                continue
            labels |= {label for one in series for label in one}
            for label, values in re.findall(r'(\w+)[=!~]+"([^"]*)"', matchers):
                found = {one.get(label) for one in series}
                missing |= {
                    f"{metric}:{label}={value}" for value in values.split("|") if value not in found
                }

        if missing:
            return missing

        for word, names in re.findall(grouping, query):
            names = set(names.split(", "))
            missing |= names - labels
            if word == "by":
                missing |= set(shown) - names
        return missing | (set(shown) - labels)


@BOTH_MODES
def test_probes_and_prometheus_follow_admin_tls(cluster, mode):
    tls = {
        "existingSecret": "fairlock-tls",
        "caSecret": "fairlock-ca",
        "requireClientCertificates": True,
    }
    del cluster.secrets["fairlock-tls"]["ca.crt"]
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
def test_monitoring(cluster, mode):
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

    # The check itself must detect each kind of mistake.
    for query, shown, expected in [
        ("fairlock_typo{JOB} > 0", [], "fairlock_typo"),
        ("fairlock_ready == 0", [], "fairlock_ready"),
        ('fairlock_role{JOB, role=~"active|typo"}', [], "fairlock_role:role=typo"),
        ("sum by (peer) (fairlock_ready{JOB})", [], "peer"),
        ("sum by (job) (fairlock_ready{JOB})", ["instance"], "instance"),
    ]:
        assert prometheus.missing(query.replace("JOB", f'job="{job}"'), job, shown) == {expected}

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
