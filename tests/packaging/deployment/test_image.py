"""Test the container image: its build, its health check and the guide's examples for it.

No container runtime is needed, because the image's file system runs in a chroot.
"""

import argparse
import fnmatch
import json
import os
import re
import resource
import shutil

import pytest
import yaml

from conftest import (
    BINARY,
    EXIT_FAILED,
    EXIT_REFUSED,
    EXIT_UNREACHABLE,
    EXIT_USAGE,
    PACKAGING,
    ROOT,
    command_of,
    dockerfile,
    loopback,
    run,
    skip,
    succeed,
)

GUIDE = ROOT / "docs/single-server.md"


def instruction(keyword):
    """Return the text after the last `keyword` in the Dockerfile's final stage."""
    instructions, _ = dockerfile()
    return [rest for word, rest in instructions if word == keyword][-1]


def server_command():
    """Return the command that a container runs by default."""
    instructions, _ = dockerfile()
    return command_of(instructions, "ENTRYPOINT") + command_of(instructions, "CMD")


def health_check():
    """Return the command of the image's health check."""
    _options, command = instruction("HEALTHCHECK").split("CMD ")
    return json.loads(command)


def test_dockerfile_passes_hadolint():
    succeed("hadolint", "--failure-threshold", "style", PACKAGING / "Dockerfile")


def test_base_is_pinned_and_user_is_not_root():
    text = (PACKAGING / "Dockerfile").read_text()
    arguments = dict(re.findall(r"^ARG (\w+)=(\S+)$", text, re.M))
    for base in re.findall(r"^FROM (\S+)", text, re.M):
        for name, value in arguments.items():
            base = base.replace("${" + name + "}", value)
        assert base == "scratch" or re.search(r":\d+\.\d+\.\d+-[a-z-]+$", base), base

    # The user and the group are numeric, so that Kubernetes can verify that they are not root.
    user = instruction("USER")
    assert re.fullmatch(r"[1-9]\d*:[1-9]\d*", user), user


def test_versions_match_binary():
    _, version = succeed(BINARY, "--version").split()
    for path in [PACKAGING / "Dockerfile", PACKAGING / "compose.yaml", GUIDE]:
        versions = re.findall(r'(?:fairlock:|image\.version=")(\d+\.\d+\.\d+)', path.read_text())
        assert set(versions) == {version}, path


def matches(pattern, path):
    """Return whether a .dockerignore pattern matches a path or one of its parents."""
    if pattern == "**":
        return True

    parts = path.split("/")
    # `**/x` matches at any depth, and other patterns only from the root.
    starts = range(len(parts)) if pattern.startswith("**/") else [0]
    names = [
        "/".join(parts[start:end]) for start in starts for end in range(start + 1, len(parts) + 1)
    ]
    return any(fnmatch.fnmatchcase(name, pattern.removeprefix("**/")) for name in names)


def in_context(path, rules):
    """Apply .dockerignore rules: the last one that matches wins, and `!` includes the path."""
    for rule in reversed(rules):
        if matches(rule.removeprefix("!"), path):
            return rule.startswith("!")
    return True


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
    assert (tmp_path / "packaging/image-root.sh").stat().st_mode & 0o111, "not executable"
    for source in [
        *(tmp_path / "core").rglob("*.rs"),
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
    return ["chroot", f"--userspec={instruction('USER')}", str(image), *command]


@pytest.mark.parametrize("journal_sync", ["none", "batch"])
def test_failed_journal_fails_status_but_passes_healthcheck(tmp_path, start, journal_sync):
    """Swarm restarts an unhealthy container, which would lose the locks of this node."""
    address = f"{loopback()}:7420"
    options = ["--listen", address, "--data-dir", tmp_path, "--journal-sync", journal_sync]
    node = start(["serve", *options], {}).wait_until_listening()
    env = {"FAIRLOCK_SERVERS": address}
    succeed(BINARY, "acquire", "before", env=env)

    # Limit the server's files to an arbitrary, tiny size, so that its next journal write fails.
    max_file_bytes = 10
    resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (max_file_bytes, max_file_bytes))
    # The result is ignored, because only `batch` makes the node reject the grant.
    run(BINARY, "acquire", "--no-wait", "after", env=env)

    status = run(BINARY, "status", env=env)
    assert status.returncode == EXIT_FAILED
    assert "journal writes are failing" in status.stderr

    # The image's health check still passes, and Compose uses the same one.
    _program, *arguments = health_check()
    succeed(BINARY, *arguments, env=env)
    for service in yaml.safe_load((PACKAGING / "compose.yaml").read_text())["services"].values():
        assert service["healthcheck"]["test"] == ["CMD", *health_check()]


def test_image_serves_and_passes_healthcheck(image, start):
    _, env = dockerfile()
    host = loopback()
    (image / "run/secret").write_text("open sesame\n")
    env |= {"FAIRLOCK_SECRET_FILE": "/run/secret", "FAIRLOCK_LISTEN": f"{host}:7420"}
    health = health_check()
    client_env = env | {"FAIRLOCK_SERVERS": f"{host}:7420"}

    before_start = run(*inside(image, *health), env=client_env)
    assert before_start.returncode == EXIT_UNREACHABLE

    node = start([], env, program=inside(image, *server_command())).wait_until_listening()
    succeed(*inside(image, *health), env=client_env)
    succeed(*inside(image, "/usr/bin/fairlock", "acquire", "k"), env=client_env)

    # Data goes to the volume and is owned by the image's user.
    (volume,) = json.loads(instruction("VOLUME"))
    assert env["STATE_DIRECTORY"] == volume
    uid, _ = instruction("USER").split(":")
    assert (image / volume.strip("/") / "term").stat().st_uid == int(uid)

    # Host name resolution works with only the image's libraries.
    (image / "etc/hosts").write_text(f"{host} here.example\n")
    named = client_env | {"FAIRLOCK_SERVERS": "here.example:7420"}
    succeed(*inside(image, *health), env=named)

    assert node.stop() == 0


def container_example(language):
    """Return the first code block in `language` after the guide's heading "Containers"."""
    section = GUIDE.read_text().split("## Containers\n")[1]
    return re.search(f"```{language}\n(.*?)```", section, re.S)[1]


def documented_docker_run():
    """Return the guide's command as a Compose service, and the variables that it passes."""
    # A fake `docker` prints its arguments and its environment.
    script = 'docker() { echo "$@"; env -0; }\n' + container_example("sh")
    arguments, exported = succeed("bash", "-ec", script).split("\n", 1)

    parser = argparse.ArgumentParser()
    parser.add_argument("-d", action="store_true")
    parser.add_argument("--name")
    parser.add_argument("--stop-timeout")
    for flag, key in [("-e", "environment"), ("-p", "ports"), ("-v", "volumes")]:
        parser.add_argument(flag, dest=key, action="append")
    parser.add_argument("image")
    options = parser.parse_args(arguments.removeprefix("run ").split())
    service = {key: getattr(options, key) for key in ["image", "environment", "ports", "volumes"]}
    service["stop_grace_period"] = f"{options.stop_timeout}s"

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
    _, env = dockerfile()
    service, variables = documented_docker_run()
    port = env["FAIRLOCK_LISTEN"].removeprefix("0.0.0.0:")
    assert service["ports"] == [f"127.0.0.1:7420:{port}"], "the clients' default address"
    assert service["volumes"] == [f"fairlock:{env['STATE_DIRECTORY']}"]

    address = f"{loopback()}:{port}"
    client_env = variables | {"FAIRLOCK_SERVERS": address}
    env |= client_env | {"FAIRLOCK_LISTEN": address}

    node = start([], env, program=inside(image, *server_command())).wait_until_listening()
    succeed(*inside(image, *health_check()), env=env)

    # A client needs the secret to take a lock.
    without_secret = run(BINARY, "acquire", "--servers", address, "k")
    assert without_secret.returncode == EXIT_REFUSED, without_secret.stderr
    assert "auth" in without_secret.stderr
    token = succeed(BINARY, "acquire", "--lease", "1h", "k", env=client_env).strip()

    # The release succeeds only if the restarted server still has the lock.
    assert node.stop() == 0
    start([], env, program=inside(image, *server_command())).wait_until_listening()
    succeed(BINARY, "release", "k", token, env=client_env)


def test_image_requires_authentication(image):
    _, env = dockerfile()
    done = run(*inside(image, *server_command()), env=env)

    assert done.returncode == EXIT_USAGE
    assert "secret_file" in done.stderr
    assert "insecure" in done.stderr


def test_image_is_minimal(image):
    # A loose budget for the C runtime, which the files of a distribution would exceed.
    max_other_bytes = 8 << 20

    files = [path for path in image.rglob("*") if path.is_file()]
    assert not {file.name for file in files} & {"sh", "bash", "dash", "busybox", "ls", "apt"}

    other_bytes = sum(file.stat().st_size for file in files if file.name != "fairlock")
    assert other_bytes < max_other_bytes
