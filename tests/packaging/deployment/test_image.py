"""Lint the Dockerfile and run the image's file system in a chroot."""

import argparse
import fnmatch
import os
import re
import resource
import shutil
import subprocess

import pytest
import yaml

from conftest import (
    BINARY,
    EXIT_REFUSED,
    EXIT_UNREACHABLE,
    EXIT_USAGE,
    PACKAGING,
    ROOT,
    clean_env,
    command_of,
    dockerfile,
    loopback,
    run,
    skip,
    succeed,
)

OPERATIONS = ROOT / "docs/operations.md"


def test_hadolint():
    succeed("hadolint", "--failure-threshold", "style", PACKAGING / "Dockerfile")


def test_pinned_base_and_non_root_user():
    text = (PACKAGING / "Dockerfile").read_text()
    arguments = dict(re.findall(r"^ARG (\w+)=(\S+)$", text, re.M))
    for base in re.findall(r"^FROM (\S+)", text, re.M):
        for name, value in arguments.items():
            base = base.replace("${" + name + "}", value)
        assert base == "scratch" or re.search(r":\d+\.\d+\.\d+-[a-z-]+$", base), base

    instructions, _ = dockerfile()
    user = [rest for word, rest in instructions if word == "USER"][-1]
    assert re.fullmatch(r"[1-9]\d*:[1-9]\d*", user), user


def test_versions_match_binary():
    _, version = succeed(BINARY, "--version").split()
    for path in [PACKAGING / "Dockerfile", PACKAGING / "compose.yaml", OPERATIONS]:
        versions = re.findall(r'(?:fairlock:|image\.version=")(\d+\.\d+\.\d+)', path.read_text())
        assert set(versions) == {version}, path


def in_context(path, rules):
    """Apply .dockerignore rules: the last one that matches the path or a parent wins."""
    sent = True
    parts = path.split("/")
    for rule in rules:
        keep = rule.startswith("!")
        pattern = rule.removeprefix("!")
        for depth in range(1, len(parts) + 1):
            # `**/x` matches at any depth, including the root.
            above = "/".join(parts[:depth])
            names = [above, *("/".join(parts[start:depth]) for start in range(1, depth))]
            wanted = pattern.removeprefix("**/")
            candidates = names if pattern.startswith("**/") else [above]
            if pattern == "**" or any(fnmatch.fnmatchcase(name, wanted) for name in candidates):
                sent = keep
                break
    return sent


def test_build_context_has_the_sources_but_no_secrets(tmp_path):
    rules = (PACKAGING / "Dockerfile.dockerignore").read_text().splitlines()
    rules = [rule for rule in rules if rule and not rule.startswith("#")]
    for excluded in [
        "packaging/secret",
        ".git/config",
        "target/debug/fairlock",
        "core/target/x",
        ".env",
        "ca.key",
    ]:
        assert not in_context(excluded, rules), excluded

    # Copy the files that Docker would send.
    files = succeed(
        "git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard"
    ).splitlines()
    for file in files:
        if in_context(file, rules) and (ROOT / file).is_file():
            (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, tmp_path / file)

    # The context must contain the workspace, its lock file and all included files.
    succeed("cargo", "tree", "--locked", "--offline", "--package", "fairlock-server", cwd=tmp_path)
    assert (tmp_path / "packaging/image-root.sh").stat().st_mode & 0o111
    for source in [
        *(tmp_path / "core/src").rglob("*.rs"),
        *(tmp_path / "server/src").rglob("*.rs"),
    ]:
        for included in re.findall(r'include_(?:str|bytes)!\("([^"]+)"\)', source.read_text()):
            assert (source.parent / included).exists(), f"{source}: {included}"


@pytest.fixture
def image(tmp_path):
    """The image's root file system."""
    if os.getuid() != 0:
        skip("chroot requires root")
    root = tmp_path / "image"
    succeed(PACKAGING / "image-root.sh", BINARY, root)
    # Normally provided by the container runtime.
    (root / "proc").mkdir()
    (root / "run").mkdir()
    return root


def inside(image, *command):
    """Wrap a command to run in the chroot as the image's user."""
    instructions, _ = dockerfile()
    user = [rest for word, rest in instructions if word == "USER"][-1]
    return ["chroot", f"--userspec={user}", str(image), *command]


def health_check():
    instructions, _ = dockerfile()
    health = next(rest for word, rest in instructions if word == "HEALTHCHECK")
    return re.search(r"CMD (\[.*\])", health)[1].strip("[]").replace('"', "").split(", ")


@pytest.mark.parametrize("journal_sync", ["none", "batch"])
def test_failed_journal_fails_status_but_no_healthcheck(tmp_path, start, journal_sync):
    """Swarm restarts an unhealthy container, which would lose the locks of this node."""
    address = f"{loopback()}:7420"
    options = ["--listen", address, "--data-dir", tmp_path, "--journal-sync", journal_sync]
    node = start(["serve", *options], {}).wait_until_listening()
    env = {"FAIRLOCK_SERVERS": address}
    succeed(BINARY, "acquire", "before", env=env)

    # Limit the server's files to 10 bytes, so that its next write to the journal fails.
    resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (10, 10))
    # The result is ignored, because only `batch` makes the node reject the grant.
    run(BINARY, "acquire", "--no-wait", "after", env=env)

    status = run(BINARY, "status", env=env)
    assert status.returncode == 1
    assert "journal writes are failing" in status.stderr

    # The image's health check still passes, and Compose uses the same one.
    succeed(BINARY, *health_check()[1:], env=env)
    for service in yaml.safe_load((PACKAGING / "compose.yaml").read_text())["services"].values():
        assert service["healthcheck"]["test"] == ["CMD", *health_check()]


def test_image_serves_and_passes_healthcheck(image, start):
    instructions, env = dockerfile()
    host = loopback()
    (image / "run/secret").write_text("open sesame\n")
    env |= {"FAIRLOCK_SECRET_FILE": "/run/secret", "FAIRLOCK_LISTEN": f"{host}:7420"}
    command = command_of(instructions, "ENTRYPOINT") + command_of(instructions, "CMD")
    health = health_check()
    client_env = env | {"FAIRLOCK_SERVERS": f"{host}:7420"}

    before_start = run(*inside(image, *health), env=client_env)
    assert before_start.returncode == EXIT_UNREACHABLE

    node = start([], env, program=inside(image, *command)).wait_until_listening()
    succeed(*inside(image, *health), env=client_env)
    succeed(*inside(image, "/usr/bin/fairlock", "acquire", "k"), env=client_env)

    # Data goes to the volume and is owned by the image's user.
    volume = next(rest for word, rest in instructions if word == "VOLUME").strip('[]"')
    assert env["STATE_DIRECTORY"] == volume
    assert (image / volume.strip("/") / "term").stat().st_uid == 10001  # The Dockerfile's USER.

    # Host name resolution works with only the image's libraries.
    (image / "etc/hosts").write_text(f"{host} here.example\n")
    named = client_env | {"FAIRLOCK_SERVERS": "here.example:7420"}
    succeed(*inside(image, *health), env=named)

    assert node.stop() == 0


def container_example(language):
    section = OPERATIONS.read_text().split("### Containers\n")[1]
    return re.search(f"```{language}\n(.*?)```", section, re.S)[1]


def documented_docker_run():
    """Return the guide's command as a Compose service, and the variables that it passes."""
    # A fake `docker` prints its arguments and its environment.
    script = 'docker() { echo "$@"; env -0; }\n' + container_example("sh")
    arguments, exported = succeed("bash", "-ec", script).split("\n", 1)

    parser = argparse.ArgumentParser()
    parser.add_argument("-d", action="store_true")
    parser.add_argument("--name")
    for flag, key in [("-e", "environment"), ("-p", "ports"), ("-v", "volumes")]:
        parser.add_argument(flag, dest=key, action="append")
    parser.add_argument("image")
    service = vars(parser.parse_args(arguments.removeprefix("run ").split()))
    del service["d"]
    del service["name"]

    variables = dict(pair.split("=", 1) for pair in exported.split("\0") if pair)
    return service, {name: variables[name] for name in service["environment"]}


def test_documented_compose_service_matches_docker_run(tmp_path):
    file = tmp_path / "compose.yaml"
    file.write_text(container_example("yaml"))
    succeed("check-jsonschema", "--builtin-schema", "vendor.compose-spec", file)

    compose = yaml.safe_load(file.read_text())
    service, _ = documented_docker_run()
    assert compose["services"] == {"fairlock": service}
    assert [volume.split(":")[0] for volume in service["volumes"]] == list(compose["volumes"])


def test_documented_container_keeps_locks_across_a_restart(image, start):
    instructions, env = dockerfile()
    service, variables = documented_docker_run()
    port = env["FAIRLOCK_LISTEN"].removeprefix("0.0.0.0:")
    assert service["ports"] == [f"127.0.0.1:7420:{port}"], "the clients' default address"
    assert service["volumes"] == [f"fairlock:{env['STATE_DIRECTORY']}"]

    address = f"{loopback()}:{port}"
    client_env = variables | {"FAIRLOCK_SERVERS": address}
    env |= client_env | {"FAIRLOCK_LISTEN": address}
    command = command_of(instructions, "ENTRYPOINT") + command_of(instructions, "CMD")

    node = start([], env, program=inside(image, *command)).wait_until_listening()
    succeed(*inside(image, *health_check()), env=env)

    # A client needs the secret to take a lock.
    without_secret = run(BINARY, "acquire", "--servers", address, "k")
    assert without_secret.returncode == EXIT_REFUSED, without_secret.stderr
    assert "auth" in without_secret.stderr
    token = succeed(BINARY, "acquire", "--lease", "1h", "k", env=client_env).strip()

    # The release succeeds only if the restarted server still has the lock.
    assert node.stop() == 0
    start([], env, program=inside(image, *command)).wait_until_listening()
    succeed(BINARY, "release", "k", token, env=client_env)


def test_image_requires_authentication(image):
    instructions, env = dockerfile()
    command = command_of(instructions, "ENTRYPOINT") + command_of(instructions, "CMD")
    done = subprocess.run(
        inside(image, *command), env=clean_env(env), capture_output=True, text=True, timeout=30
    )

    assert done.returncode == EXIT_USAGE
    assert "secret_file" in done.stderr
    assert "insecure" in done.stderr


def test_image_is_minimal(image):
    names = {path.name for path in image.rglob("*") if path.is_file()}
    assert not names & {"sh", "bash", "dash", "busybox", "ls", "apt"}

    libraries = sum(
        path.stat().st_size
        for path in image.rglob("*")
        if path.is_file() and path.name != "fairlock"
    )
    # A loose budget for the C runtime, which the files of a distribution would exceed.
    assert libraries < 8 << 20, f"{libraries} bytes beside the binary"
