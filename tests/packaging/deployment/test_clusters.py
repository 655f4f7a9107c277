"""Validate the Compose files, form clusters from them, and probe a node during discovery."""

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

# The port on which the image listens, and the paths of the secrets inside a container.
PORT = 7420
CLIENT_SECRET = "/run/secrets/fairlock_secret"
CLUSTER_SECRET = "/run/secrets/fairlock_cluster_secret"


def localize(env, hosts, paths):
    """Return a container's environment with the addresses and paths of this machine."""
    for host, address in hosts.items():
        env = {key: value.replace(host, address) for key, value in env.items()}

    own_address, _ = env["FAIRLOCK_NODE"].split(":")
    env = {key: value.replace("0.0.0.0", own_address) for key, value in env.items()}
    return {key: str(paths.get(value, value)) for key, value in env.items()}


def local_environments(directory, services, hosts):
    """Create the secrets and volumes in `directory`. Return each service's environment by name."""
    secrets = {CLIENT_SECRET: directory / "secret", CLUSTER_SECRET: directory / "cluster_secret"}
    for file in secrets.values():
        file.write_text(f"open {file.name}\n")

    _, image_env = dockerfile()
    environments = {}
    for name, service in services.items():
        volume = directory / name
        volume.mkdir()
        paths = secrets | {"/data": volume}
        environments[name] = localize(image_env | service["environment"], hosts, paths)
    return environments


def check_published_port(service):
    """A node must advertise the address on the host that leads to its port."""
    published, _, port = service["ports"][0].rpartition(":")
    assert service["environment"]["FAIRLOCK_ADVERTISE"] == published
    assert port == str(PORT)


def check_health(service, env):
    """Run a service's health check, which must pass."""
    kind, program, *arguments = service["healthcheck"]["test"]
    assert kind == "CMD"
    assert program == "/usr/bin/fairlock"

    # The check needs the active node, whose advertised address no container can reach.
    assert env["FAIRLOCK_SERVERS"] == env["FAIRLOCK_PEERS"]
    succeed(BINARY, *arguments, env=env)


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
    services = yaml.safe_load(COMPOSE.read_text())["services"]
    if raft:
        overrides = yaml.safe_load(COMPOSE_RAFT.read_text())["services"]
        for name, service in services.items():
            service["environment"] |= overrides[name]["environment"]

    # One loopback address stands in for both a service's host name and its published port.
    hosts = {}
    for name, service in services.items():
        assert service["hostname"] == name
        check_published_port(service)
        hosts[name] = loopback()
        hosts[service["environment"]["FAIRLOCK_ADVERTISE"]] = f"{hosts[name]}:{PORT}"

    # Start the nodes with the image's command.
    environments = local_environments(tmp_path, services, hosts)
    instructions, _ = dockerfile()
    nodes = [start(command_of(instructions, "CMD"), env) for env in environments.values()]
    for node in nodes:
        node.wait_until_listening()

    # They form a cluster in the chosen mode, which grants a lock.
    servers = [f"{hosts[name]}:{PORT}" for name in services]
    client_env = {"FAIRLOCK_SECRET_FILE": environments["node-1"]["FAIRLOCK_SECRET_FILE"]}
    wait_for_cluster(servers, client_env)
    succeed(BINARY, "acquire", "k", env=client_env | {"FAIRLOCK_SERVERS": ",".join(servers)})
    assert (tmp_path / "node-1/raft").is_dir() == raft

    for node in nodes:
        # The server names a variable only to warn that it is misspelled.
        assert "FAIRLOCK_" not in "".join(node.log)
    for name, service in services.items():
        check_health(service, environments[name])


def test_not_ready_during_discovery(tmp_path, start):
    peer = loopback()
    host = loopback()
    admin = f"{host}:7429"
    env = {
        "FAIRLOCK_CLUSTER_MODE": "priority",
        "FAIRLOCK_PEERS": f"{peer}:{PORT},{host}:{PORT}",
        "FAIRLOCK_NODE": f"{host}:{PORT}",
        "FAIRLOCK_ADMIN": admin,
        "FAIRLOCK_DATA_DIR": str(tmp_path),
        # Seconds: a wide margin for the first two probes, but shorter than the default of 30.
        "FAIRLOCK_DISCOVERY_TIMEOUT": "5",
    }

    # An unresponsive peer keeps the node in discovery.
    with socket.create_server((peer, PORT)):
        node = start(["serve"], env).wait_until_listening()
        assert status_of(f"http://{admin}/healthz") == 200, node.log
        assert status_of(f"http://{admin}/readyz") == 503

        wait_for(lambda: status_of(f"http://{admin}/readyz") == 200, "readiness after discovery")
