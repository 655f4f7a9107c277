"""Lint, package and render the Helm chart, and check the values and upgrades that it refuses."""

import re
import tarfile

import pytest
import yaml

from chart import CHART, EVERYTHING, NAMESPACE, REQUIRED, api_server, render, selects, template
from conftest import BINARY, ROOT, require, succeed

RAFT = {"mode": "raft"}
RECOVER = RAFT | {"recover": {"pod": "fairlock-1"}}
# Sets the values that EVERYTHING leaves at their defaults.
CUSTOM = {
    "image": {"digest": "sha256:" + "0" * 64},
    "imagePullSecrets": [{"name": "registry"}],
    "tls": {"existingSecret": "tls", "caSecret": "ca", "requireClientCertificates": True},
    "persistence": {"storageClass": "ssd"},
    "podAntiAffinity": "soft",
    "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []}},
    "nodeSelector": {"pool": "locks"},
    "tolerations": [{"operator": "Exists"}],
    "topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}
    ],
    "priorityClassName": "high",
    "podAnnotations": {"a": "1"},
    "podLabels": {"b": "2"},
    "commonLabels": {"team": "c", "app.kubernetes.io/component": "ignored"},
    "serviceAccountName": "locks",
    "podSecurityContext": {"runAsUser": None},
    "networkPolicy": {"clientsFrom": [{"podSelector": {}}], "adminFrom": []},
    "ipv6": True,
}


def pod_of(resources):
    return resources["StatefulSet", "fairlock"]["spec"]["template"]


def container_of(resources):
    return pod_of(resources)["spec"]["containers"][0]


def test_chart_is_valid(tmp_path):
    built_in = []
    for values in [REQUIRED, EVERYTHING | CUSTOM | RECOVER]:
        (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))
        succeed(require("helm"), "lint", "--strict", CHART, "--values", tmp_path / "values.yaml")
        # The validator has no schemas for the Prometheus Operator's custom resources.
        built_in += [item for item in render(values).values() if "coreos" not in item["apiVersion"]]

    (tmp_path / "all.yaml").write_text("---\n".join(map(yaml.safe_dump, built_in)))
    report = succeed("kubernetes-validate", "--strict", tmp_path / "all.yaml")
    assert report.count("passed") == len(built_in), report


def test_package_has_licenses(tmp_path):
    succeed(require("helm"), "package", CHART, "--destination", tmp_path)
    (package,) = tmp_path.glob("*.tgz")
    with tarfile.open(package) as files:
        for name in ("LICENSE-APACHE", "LICENSE-MIT"):
            assert files.extractfile(f"fairlock/{name}").read() == (ROOT / name).read_bytes()


def test_versions_match_binary():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    _, version = succeed(BINARY, "--version").split()
    assert chart["version"] == chart["appVersion"] == version

    repository = yaml.safe_load((CHART / "values.yaml").read_text())["image"]["repository"]
    assert container_of(render({}))["image"] == f"{repository}:{version}"


def test_rollback_does_not_recover_again():
    values = RAFT | {"recover": {"pod": "fairlock-1", "confirm": True}}
    job = render(values)["Job", "fairlock-1-recover"]
    assert "rollback" not in job["metadata"]["annotations"]["helm.sh/hook"]
    # A rollback applies only this part of a revision.
    assert not any(kind == "Job" for kind, _ in render(values, "--no-hooks"))


def test_documented_yaml_is_valid(tmp_path):
    blocks = re.findall(
        r"^```yaml\n(.*?)^```", (ROOT / "docs/kubernetes.md").read_text(), re.M | re.S
    )
    # One block is a client's manifest, and the others are values for the chart.
    (client,) = [block for block in blocks if block.startswith("apiVersion:")]
    blocks.remove(client)

    assert blocks
    # `render` fails if the chart refuses the values.
    for block in blocks:
        render(yaml.safe_load(block))

    (tmp_path / "client.yaml").write_text(client)
    assert "passed" in succeed("kubernetes-validate", "--strict", tmp_path / "client.yaml")
    assert render({})["ConfigMap", "fairlock"]["data"]["servers"] in client


def test_common_labels_and_service_account_reach_server_and_job_pods():
    # CUSTOM sets the common label `team: c` and the service account `locks`.
    resources = render(EVERYTHING | CUSTOM | RECOVER)
    pods = [pod_of(resources), resources["Job", "fairlock-1-preview"]["spec"]["template"]]
    assert all(selects({"team": "c"}, item) for item in [*resources.values(), *pods])
    assert [pod["spec"]["serviceAccountName"] for pod in pods] == ["locks", "locks"]

    # Kubernetes refuses an upgrade that changes these.
    spec = resources["StatefulSet", "fairlock"]["spec"]
    assert "team" not in str([spec["selector"], spec["volumeClaimTemplates"]])


def test_rendering_is_repeatable_and_has_no_secrets():
    resources = render(EVERYTHING)
    assert resources == render(EVERYTHING)
    assert "Secret" not in {kind for kind, _ in resources}


def test_selectors_match_only_the_servers_of_their_release():
    resources = render(EVERYTHING | CUSTOM | RECOVER)
    pod = pod_of(resources)
    other = render({}, release="other")["StatefulSet", "other-fairlock"]["spec"]["template"]
    job = resources["Job", "fairlock-1-preview"]["spec"]["template"]

    policy = resources["NetworkPolicy", "fairlock"]["spec"]
    # CUSTOM has an empty `adminFrom`, which leaves only the rule for the clients' port.
    (clients,) = policy["ingress"]
    # The chart admits the peers ahead of the one entry in CUSTOM's `clientsFrom`.
    peers, _custom_clients = clients["from"]

    # CUSTOM replaces these two rules, so take them from the default values.
    default_spec = pod_of(render({}))["spec"]
    affinity = default_spec["affinity"]["podAntiAffinity"]
    (apart,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    (spread,) = default_spec["topologySpreadConstraints"]

    for selector in [
        resources["StatefulSet", "fairlock"]["spec"]["selector"]["matchLabels"],
        resources["PodDisruptionBudget", "fairlock"]["spec"]["selector"]["matchLabels"],
        resources["Service", "fairlock"]["spec"]["selector"],
        resources["Service", "fairlock-headless"]["spec"]["selector"],
        policy["podSelector"]["matchLabels"],
        peers["podSelector"]["matchLabels"],
        apart["labelSelector"]["matchLabels"],
        spread["labelSelector"]["matchLabels"],
    ]:
        assert selects(selector, pod)
        assert not selects(selector, other)
        assert not selects(selector, job)


def test_defaults_have_matching_ports_and_safe_limits():
    resources = render({})
    ports = {port["name"]: port["containerPort"] for port in container_of(resources)["ports"]}

    # Each Service exposes a port of the container under the same number.
    services = [item for (kind, _), item in resources.items() if kind == "Service"]
    for service in services:
        for port in service["spec"]["ports"]:
            assert ports[port["targetPort"]] == port["port"]

    # Only the admin port restricts who may connect.
    rules = resources["NetworkPolicy", "fairlock"]["spec"]["ingress"]
    restricted = {port["port"]: "from" in rule for rule in rules for port in rule["ports"]}
    assert restricted == {ports["fairlock"]: False, ports["admin"]: True}

    # Evictions must leave a majority of the default three pods.
    assert resources["PodDisruptionBudget", "fairlock"]["spec"]["maxUnavailable"] == 1

    # Throttling would stall every request, and could trigger a failover.
    assert "cpu" not in container_of(resources)["resources"]["limits"]

    # The grace period must cover a graceful shutdown, which can take twice `drain_timeout`, and
    # 40 s more if the disk has failed.
    _, shown = succeed(BINARY, "serve", "--help").split("--drain-timeout", 1)
    drain = float(re.search(r"\[default:\s+([\d.]+)\]", shown)[1])
    assert pod_of(resources)["spec"]["terminationGracePeriodSeconds"] > 2 * drain + 40


@pytest.mark.parametrize(
    ("values", "argument"),
    [
        # The memory budget defaults to a quarter of the container's limit.
        ({"resources": {"limits": {"memory": "1.5Gi"}}}, f"--max-memory={384 << 20}"),
        ({"resources": {"limits": {"memory": "2G"}}}, "--max-memory=500000000"),
        ({"settings": {"max_memory": "300MiB"}}, f"--max-memory={300 << 20}"),
        # One connection for each 256 KiB of the default limit of 1 GiB.
        ({}, "--max-connections=4096"),
        ({"settings": {"max_connections": 50}}, "--max-connections=50"),
        # Helm prints a number of this size with an exponent, unless the chart converts it.
        ({"settings": {"max_connections": 2000000}}, "--max-connections=2000000"),
        # The default in values.yaml remains when another setting is given.
        ({"settings": {"max_lease": "1h"}}, "--preempt=false"),
        # Other types of values.
        ({"settings": {"preempt": True}}, "--preempt=true"),
        ({"settings": {"discovery_timeout": 0.5}}, "--discovery-timeout=0.5"),
        ({"ipv6": True}, "--listen=[::]:7420"),
    ],
)
def test_value_becomes_exactly_one_argument(values, argument):
    name = argument.partition("=")[0]
    arguments = container_of(render(values))["args"]
    assert [word for word in arguments if word.startswith(f"{name}=")] == [argument]


def test_alert_overrides_change_only_what_they_name():
    overrides = {
        "FairlockLongQueue": {"enabled": False},
        "FairlockNodeDown": {"expr": 'up{job="fairlock"} < 1', "labels": {"severity": "critical"}},
    }
    values = EVERYTHING | {
        "prometheusRule": {"enabled": True, "alertLabels": {"team": "a"}, "overrides": overrides}
    }

    def by_name(spec):
        return {rule["alert"]: rule for group in spec["groups"] for rule in group["rules"]}

    rules = by_name(render(values)["PrometheusRule", "fairlock"]["spec"])

    expected = by_name(yaml.safe_load((CHART / "files/prometheus-rules.yaml").read_text()))
    del expected["FairlockLongQueue"]
    expected["FairlockNodeDown"] |= overrides["FairlockNodeDown"]

    # The chart also adapts every rule to the release, including an overridden one.
    for rule in expected.values():
        rule["expr"] = rule["expr"].replace('job="fairlock"', f'job="{NAMESPACE}/fairlock"')
        rule["labels"] |= {"team": "a", "namespace": NAMESPACE}
    assert rules == expected


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"auth": {}}, "auth.existingSecret is required"),
        ({"mode": ""}, "mode is required"),
        ({"mode": "paxos"}, "mode"),
        ({"replicaCount": 3}, "replicaCount"),
        # A cluster has at most 16 nodes.
        ({"replicas": 17}, "replicas"),
        (RAFT | {"replicas": 2}, "needs at least 3"),
        (RAFT | {"peerCount": 5}, "peerCount is only for priority mode"),
        (RAFT | {"settings": {"sync_standbys": 1}}, "only for priority mode"),
        ({"tls": {"requireClientCertificates": True}}, "need tls.existingSecret"),
        ({"settings": {"admin_tls": True}}, "admin_tls needs tls.existingSecret"),
        ({"settings": {"admin_secret": "x"}}, "use the values under auth"),
        ({"settings": {"tls_cert": "x"}}, "use the values under tls"),
        ({"settings": {"peers": "x"}}, "the chart manages it"),
        ({"settings": {"max_memory": "lots"}}, '"lots" is not a size'),
        # Three times 400 MiB, and four times 300 MiB, exceed the default limit of 1 GiB.
        ({"settings": {"max_memory": "400MiB"}}, "at least 3 times settings.max_memory (400MiB)"),
        (RAFT | {"settings": {"max_memory": "300MiB"}}, "at least 4 times"),
        # In Kubernetes, the suffix `m` means thousandths.
        ({"resources": {"limits": {"memory": "512m"}}}, '"512m" is not a size'),
        ({"resources": {"limits": {"memory": "64Mi"}}}, "at least 256Mi"),
        ({"podLabels": {"app.kubernetes.io/name": "x"}}, "selects the pods"),
        ({"prometheusRule": {"enabled": True}}, "needs serviceMonitor.enabled"),
        (
            EVERYTHING | {"prometheusRule": {"enabled": True, "overrides": {"Typo": {}}}},
            "no alert named Typo",
        ),
        (RAFT | {"recover": {"pod": "fairlock-3"}}, "one of fairlock-0, fairlock-1, fairlock-2"),
        ({"recover": {"confirm": True}}, "needs recover.pod"),
        ({"recover": {"pod": "fairlock-0"}}, "needs mode=raft"),
    ],
)
def test_invalid_values_are_refused(values, message):
    done = template(values)
    assert done.returncode != 0, done.stderr
    assert message in done.stderr


IMAGE = {"image": {"tag": "next"}}
# The ordinals of the three pods that the chart has by default.
ALL_READY = [0, 1, 2]
# In place of the message of a refusal.
ALLOWED = None


def live_resources(values, ready):
    """Return the resources of an installed release, whose pods in `ready` are ready."""
    resources = render(values)
    # The value, in base64, is arbitrary.
    resources["Secret", "fairlock"] = {"data": {"admin_secret": "YQ=="}}

    for ordinal in range(resources["StatefulSet", "fairlock"]["spec"]["replicas"]):
        condition = {"type": "Ready", "status": "True" if ordinal in ready else "False"}
        resources["Pod", f"fairlock-{ordinal}"] = {"status": {"conditions": [condition]}}
    return resources


@pytest.mark.parametrize(
    ("before", "ready", "after", "refusal"),
    [
        # A rolling update must not stop a second pod.
        ({}, ALL_READY, IMAGE, ALLOWED),
        (
            {},
            [1, 2],
            IMAGE,
            "pod fairlock-0 is not ready, and this upgrade would also stop fairlock-1",
        ),
        ({}, [1, 2], IMAGE | {"upgradeChecks": False}, ALLOWED),
        # No pod restarts.
        ({}, [1, 2], {"dashboard": {"enabled": True}}, ALLOWED),
        # The upgrade repairs an earlier one, or the installation. Pods are updated from last to
        # first, so those that are not ready go first.
        ({}, [0, 1], IMAGE, ALLOWED),
        ({}, [], IMAGE, ALLOWED),
        # In priority mode, the running pods must list a new peer before it starts.
        ({}, ALL_READY, {"replicas": 5}, "first upgrade with replicas=3 and peerCount=5"),
        ({"peerCount": 5}, ALL_READY, {"replicas": 5}, ALLOWED),
        ({}, ALL_READY, {"replicas": 2}, ALLOWED),
        # The last pod must not restart while the others stop. It does unless `peerCount` keeps its
        # list of three peers, and nothing else about it changes.
        ({}, ALL_READY, {"replicas": 1}, "only replicas=1 and peerCount=3"),
        ({}, ALL_READY, {"replicas": 1, "peerCount": 2}, "would stop all pods"),
        ({}, ALL_READY, {"replicas": 1, "peerCount": 3} | IMAGE, "would stop all pods"),
        ({}, ALL_READY, {"replicas": 1, "peerCount": 3}, ALLOWED),
        ({"replicas": 1, "peerCount": 3}, [0], {"replicas": 1}, ALLOWED),
        # In Raft mode, the remaining pods must be a majority. RAFT alone has the default of three.
        (RAFT, ALL_READY, RAFT | {"replicas": 5}, ALLOWED),
        (RAFT | {"replicas": 7}, range(7), RAFT, "3 of 7 pods are no quorum"),
        # Only a recovery can change the mode.
        ({}, ALL_READY, RAFT, "the cluster runs in priority mode"),
        ({}, ALL_READY, RECOVER, ALLOWED),
        (RECOVER, [], RAFT, ALLOWED),
        # The Secret must have the key that the ServiceMonitor uses. It has only `admin_secret`.
        (
            {},
            ALL_READY,
            {"serviceMonitor": {"enabled": True}},
            "the Secret fairlock has no key metrics_token",
        ),
        (
            {},
            ALL_READY,
            {"serviceMonitor": {"enabled": True, "secretKey": "admin_secret"}},
            ALLOWED,
        ),
    ],
)
def test_only_unsafe_upgrades_are_refused(before, ready, after, refusal):
    """`ready` lists the ordinals of the ready pods. `before` and `after` are values."""
    with api_server(live_resources(before, ready)) as options:
        done = template(after, *options)

    if refusal is ALLOWED:
        assert done.returncode == 0, done.stderr
    else:
        assert done.returncode != 0, done.stderr
        assert refusal in done.stderr
