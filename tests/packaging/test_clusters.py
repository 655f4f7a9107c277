"""Validate the Compose and Kubernetes files, and run their nodes as local processes."""

import re
import socket
import urllib.error
import urllib.request

import pytest
import yaml
from conftest import BINARY, TIMEOUT, PACKAGING, command_of, dockerfile, loopback, succeed, wait_for, wait_for_cluster

COMPOSE = PACKAGING / "compose.yaml"
KUBERNETES = PACKAGING / "kubernetes/fairlock.yaml"
COMPOSE_RAFT = PACKAGING / "compose.raft.yaml"
KUBERNETES_RAFT = PACKAGING / "kubernetes-raft/kustomization.yaml"
BOTH_MODES = pytest.mark.parametrize("raft", [False, True], ids=["priority", "raft"])


def start_cluster(tmp_path, start, environments, hosts, secrets):
    """Start one node per environment and wait for the cluster to form.

    `hosts` maps names to local addresses. `secrets` lists secret paths, the client secret first.
    """
    files = {secret: tmp_path / secret.replace("/", "_") for secret in secrets}
    for secret, file in files.items():
        file.write_text(f"open {secret}\n")
    secret_file = files[secrets[0]]
    instructions, image = dockerfile()
    known = []
    for name, env in environments.items():
        data = tmp_path / name
        data.mkdir()
        env = image | env
        # Substitute local addresses and paths for the container's.
        for host, address in hosts.items():
            env = {key: value.replace(host, address) for key, value in env.items()}
        node = env["FAIRLOCK_NODE"]
        env = {key: value.replace("0.0.0.0", node.split(":")[0]) for key, value in env.items()}
        env = {key: re.sub(r"^/data$", str(data), value) for key, value in env.items()}
        env = {key: str(files.get(value, value)) for key, value in env.items()}
        known.append((node, env, start(command_of(instructions, "CMD"), env)))
    for _, _, node in known:
        node.wait_until_listening()
    servers = [node for node, _, _ in known]
    client = {"FAIRLOCK_SECRET_FILE": str(secret_file)}
    wait_for_cluster(servers, client)
    succeed(BINARY, "acquire", "k", env=client | {"FAIRLOCK_SERVERS": ",".join(servers)})
    for _, _, node in known:
        # The server names a variable only to warn that it is misspelled.
        assert not [line for line in node.log if "FAIRLOCK_" in line], "".join(node.log)
    return known


def test_compose_is_valid():
    succeed("check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE, COMPOSE_RAFT)
    compose = yaml.safe_load(COMPOSE.read_text())
    instructions, _ = dockerfile()
    for service in compose["services"].values():
        build = service["build"]
        assert (COMPOSE.parent / build["context"] / build["dockerfile"]).is_file()
        for volume in service["volumes"]:
            name, path = volume.split(":")
            assert name in compose["volumes"]
            assert f'["{path}"]' in [rest for word, rest in instructions if word == "VOLUME"]
        for name in service["secrets"]:
            variable = f"{name.upper()}_FILE"
            assert service["environment"][variable] == f"/run/secrets/{name}"
            assert name in compose["secrets"]
        assert len(service["secrets"]) == 2, "client and cluster secrets are separate"
    volumes = [volume for service in compose["services"].values() for volume in service["volumes"]]
    assert len(set(volumes)) == len(volumes), "two nodes share a volume"


@BOTH_MODES
def test_compose_forms_cluster(tmp_path, start, raft):
    compose = yaml.safe_load(COMPOSE.read_text())
    environments, hosts = {}, {}
    for name, service in compose["services"].items():
        assert service["hostname"] == name
        address = loopback()
        hosts[name] = address
        published = service["ports"][0]
        host, _, container = published.rpartition(":")
        # Nodes must advertise the published port.
        assert service["environment"]["FAIRLOCK_ADVERTISE"] == host and container == "7420"
        hosts[host] = f"{address}:{container}"
        environments[name] = service["environment"]
        if raft:
            environments[name] |= yaml.safe_load(COMPOSE_RAFT.read_text())["services"][name]["environment"]
    known = start_cluster(tmp_path, start, environments, hosts, ["/run/secrets/fairlock_secret", "/run/secrets/fairlock_cluster_secret"])
    assert (tmp_path / "node-1/raft").is_dir() == raft
    for name, service in compose["services"].items():
        kind, *health = service["healthcheck"]["test"]
        assert kind == "CMD" and health[0] == "/usr/bin/fairlock"
        server = hosts[name] + ":7420"
        env = next(env for node, env, _ in known if node == server)
        succeed(BINARY, *health[1:], env=env | {"FAIRLOCK_SERVERS": server})


def manifests():
    return [document for document in yaml.safe_load_all(KUBERNETES.read_text()) if document]


def of_kind(kind):
    return [document for document in manifests() if document["kind"] == kind]


def test_kubernetes_schema(tmp_path):
    done = succeed("kubernetes-validate", "--strict", KUBERNETES)
    assert done.count("passed") == len(manifests()), done


def test_kubernetes_resources_are_consistent():
    (stateful,) = of_kind("StatefulSet")
    (budget,) = of_kind("PodDisruptionBudget")
    services = {service["metadata"]["name"]: service["spec"] for service in of_kind("Service")}
    template = stateful["spec"]["template"]
    pod = template["spec"]
    (container,) = pod["containers"]
    labels = template["metadata"]["labels"]
    for selector in [stateful["spec"]["selector"], budget["spec"]["selector"]]:
        assert selector["matchLabels"] == labels
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for service in services.values():
        assert service["selector"] == labels
        for port in service["ports"]:
            assert ports[port["targetPort"]] == port["port"]
    (policy,) = of_kind("NetworkPolicy")
    assert policy["spec"]["podSelector"]["matchLabels"] == labels
    assert [port["port"] for rule in policy["spec"]["ingress"] for port in rule["ports"]] == list(ports)
    assert ["from" in rule for rule in policy["spec"]["ingress"]] == [False, True], "the admin port is restricted"
    headless = services[stateful["spec"]["serviceName"]]
    assert headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"]
    mounted = {mount["name"] for mount in container["volumeMounts"]}
    claims = {claim["metadata"]["name"] for claim in stateful["spec"]["volumeClaimTemplates"]}
    assert mounted == claims | {volume["name"] for volume in pod["volumes"]}
    # The grace period must cover a handoff.
    _, shown = succeed(BINARY, "serve", "--help").split("--drain-timeout", 1)
    drain = float(re.search(r"\[default:\s+([\d.]+)\]", shown)[1])
    assert pod["terminationGracePeriodSeconds"] > 2 * drain
    assert "cpu" not in container["resources"]["limits"]
    # Worst-case memory use, from "Sizing" in docs/operations.md.
    env = {variable["name"]: variable.get("value") for variable in container["env"]}
    budget, buffers = (int(env[f"FAIRLOCK_MAX_{name}"].removesuffix("MiB")) for name in ["MEMORY", "OUTPUT_BUFFER_TOTAL"])
    worst_case = ((2 * budget + buffers) << 20) + 1422 * 100_000
    assert container["resources"]["limits"]["memory"] == "2Gi" and worst_case < 2 << 30


@BOTH_MODES
def test_kubernetes_forms_cluster(tmp_path, start, raft):
    (stateful,) = of_kind("StatefulSet")
    spec = stateful["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    assert "command" not in container and "args" not in container
    if raft:
        patch = yaml.safe_load(yaml.safe_load(KUBERNETES_RAFT.read_text())["patches"][0]["patch"])
        (patched,) = patch["spec"]["template"]["spec"]["containers"]
        assert (patch["metadata"]["name"], patched["name"]) == (stateful["metadata"]["name"], container["name"])
        container["env"] += patched["env"]
    environments, hosts = {}, {}
    for ordinal in range(spec["replicas"]):
        name = f"{stateful['metadata']['name']}-{ordinal}"
        fields = {"metadata.name": name, "metadata.namespace": "default"}
        env = {}
        for variable in container["env"]:
            if "value" in variable:
                # Expand references to earlier variables, as the kubelet does.
                env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], variable["value"])
            else:
                env[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        environments[name] = env
        hosts[f"{name}.{spec['serviceName']}.default.svc"] = loopback()
    peers = environments["fairlock-0"]["FAIRLOCK_PEERS"].split(",")
    assert peers == [f"{host}:7420" for host in hosts], "peers are in ordinal order"
    secrets = [f"/run/secrets/fairlock/{name}" for name in ["secret", "cluster_secret", "admin_secret"]]
    assert [value for name, value in environments["fairlock-0"].items() if name.endswith("SECRET_FILE")] == secrets
    for command in ["from-file=secret", "from-file=cluster_secret", "from-file=admin_secret"]:
        assert command in KUBERNETES.read_text()
    known = start_cluster(tmp_path, start, environments, hosts, secrets)
    assert (tmp_path / "fairlock-0/raft").is_dir() == raft
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    paths = {"startupProbe": "/healthz", "livenessProbe": "/healthz", "readinessProbe": "/readyz"}
    for node, env, _ in known:
        page = f"http://{node.split(':')[0]}:{ports['admin']}"
        for probe, path in paths.items():
            get = container[probe]["httpGet"]
            assert get["path"] == path
            assert ports[get["port"]] == ports["admin"]
            # Probes carry no credentials.
            wait_for(lambda: status_of(page + path) == 200, f"{path} of {node}")
        assert status_of(page + "/metrics") == 401
        token = open(env["FAIRLOCK_ADMIN_SECRET_FILE"]).read().strip()
        assert status_of(page + "/metrics", token) == 200


def test_not_ready_during_discovery(tmp_path, start):
    one, two = loopback(), loopback()
    env = {
        "FAIRLOCK_PEERS": f"{one}:7420,{two}:7420",
        "FAIRLOCK_NODE": f"{two}:7420",
        "FAIRLOCK_ADMIN": f"{two}:7429",
        "FAIRLOCK_DATA_DIR": str(tmp_path),
        "FAIRLOCK_DISCOVERY_TIMEOUT": "5",
    }
    # An unresponsive peer keeps the node in discovery.
    with socket.create_server((one, 7420)):
        node = start(["serve"], env).wait_until_listening()
        assert status_of(f"http://{two}:7429/healthz") == 200, node.log
        assert status_of(f"http://{two}:7429/readyz") == 503
        wait_for(lambda: status_of(f"http://{two}:7429/readyz") == 200, "readiness after discovery")


def status_of(url, token=None):
    """Return the HTTP status of a GET request."""
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT) as result:
            return result.status
    except urllib.error.HTTPError as error:
        return error.code
