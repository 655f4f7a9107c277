"""Test how a cluster forms: from the Compose files, and while a peer is unresponsive."""

import re
import socket

import pytest
import yaml

from conftest import (
    BINARY,
    PACKAGING,
    command_of,
    dockerfile,
    loopback,
    status_of,
    succeed,
    wait_for_cluster,
)
from polling import wait_for

COMPOSE = PACKAGING / "compose.yaml"
COMPOSE_RAFT = PACKAGING / "compose.raft.yaml"
BOTH_MODES = pytest.mark.parametrize("raft", [False, True], ids=["priority", "raft"])


def start_cluster(tmp_path, start, environments, hosts, secrets):
    """Start one node per environment and wait for the cluster to form.

    `hosts` maps names to local addresses. `secrets` lists secret paths, the client secret first.
    Return each node's local environment, by its address.
    """
    files = {secret: tmp_path / secret.replace("/", "_") for secret in secrets}
    for secret, file in files.items():
        file.write_text(f"open {secret}\n")

    instructions, image = dockerfile()
    nodes = []
    local_environments = {}
    for name, env in environments.items():
        data = tmp_path / name
        data.mkdir()

        # Substitute local addresses and paths for the container's.
        env = image | env
        for host, address in hosts.items():
            env = {key: value.replace(host, address) for key, value in env.items()}
        server = env["FAIRLOCK_NODE"]
        env = {key: value.replace("0.0.0.0", server.split(":")[0]) for key, value in env.items()}
        env = {key: re.sub(r"^/data$", str(data), value) for key, value in env.items()}
        env = {key: str(files.get(value, value)) for key, value in env.items()}

        local_environments[server] = env
        nodes.append(start(command_of(instructions, "CMD"), env))
    for node in nodes:
        node.wait_until_listening()

    servers = list(local_environments)
    client = {"FAIRLOCK_SECRET_FILE": str(files[secrets[0]])}
    wait_for_cluster(servers, client)
    succeed(BINARY, "acquire", "k", env=client | {"FAIRLOCK_SERVERS": ",".join(servers)})

    for node in nodes:
        # The server names a variable only to warn that it is misspelled.
        assert not [line for line in node.log if "FAIRLOCK_" in line], "".join(node.log)
    return local_environments


def test_compose_is_valid():
    """Beyond the schema, each node needs the same image, its own volume and both secrets."""
    succeed("check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE, COMPOSE_RAFT)
    compose = yaml.safe_load(COMPOSE.read_text())
    instructions, _ = dockerfile()

    [build] = [service["build"] for service in compose["services"].values() if "build" in service]
    assert (COMPOSE.parent / build["context"] / build["dockerfile"]).is_file()
    assert len({service["image"] for service in compose["services"].values()}) == 1

    for service in compose["services"].values():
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
    environments = {}
    hosts = {}
    for name, service in compose["services"].items():
        assert service["hostname"] == name
        address = loopback()
        hosts[name] = address

        published = service["ports"][0]
        host, _, container = published.rpartition(":")
        # Nodes must advertise the published port.
        assert service["environment"]["FAIRLOCK_ADVERTISE"] == host
        assert container == "7420"
        hosts[host] = f"{address}:{container}"

        environments[name] = service["environment"]
        if raft:
            overrides = yaml.safe_load(COMPOSE_RAFT.read_text())["services"][name]
            environments[name] |= overrides["environment"]

    secrets = ["/run/secrets/fairlock_secret", "/run/secrets/fairlock_cluster_secret"]
    local_environments = start_cluster(tmp_path, start, environments, hosts, secrets)
    assert (tmp_path / "node-1/raft").is_dir() == raft

    for name, service in compose["services"].items():
        kind, *health = service["healthcheck"]["test"]
        assert kind == "CMD"
        assert health[0] == "/usr/bin/fairlock"

        env = local_environments[f"{hosts[name]}:7420"]
        # The check needs the active node, whose advertised address no container can reach.
        assert env["FAIRLOCK_SERVERS"] == env["FAIRLOCK_PEERS"]
        succeed(BINARY, *health[1:], env=env)


def test_not_ready_during_discovery(tmp_path, start):
    one = loopback()
    two = loopback()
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
