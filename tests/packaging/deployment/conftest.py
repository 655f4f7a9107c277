"""Helpers for running servers with the configuration in packaging/."""

import json
import os
import random
import re
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from polling import wait_for

sys.dont_write_bytecode = True

ROOT = Path(__file__).resolve().parents[3]
PACKAGING = ROOT / "packaging"
BINARY = Path(os.environ["FAIRLOCK_BIN"])
# Seconds; generous for slow machines.
TIMEOUT = 40.0

# Exit codes of `fairlock`, from server/src/exit.rs.
EXIT_FAILED = 1
EXIT_USAGE = 64
EXIT_UNREACHABLE = 69
EXIT_REFUSED = 77


def clean_env(extra=None):
    """Return the environment without inherited FAIRLOCK_* variables, plus `extra`."""
    base = {name: value for name, value in os.environ.items() if not name.startswith("FAIRLOCK_")}
    return base | (extra or {})


def run(*command, env=None, timeout=TIMEOUT, **options):
    """Run a command that may fail, in `clean_env(env)`, and capture its output."""
    return subprocess.run(
        [str(word) for word in command],
        env=clean_env(env),
        capture_output=True,
        text=True,
        timeout=timeout,
        **options,
    )


def succeed(*command, **options):
    """Run a command, assert that it succeeds, and return its standard output."""
    done = run(*command, **options)
    assert done.returncode == 0, (
        f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    )
    return done.stdout


def skip(reason):
    """Skip the test and report the skip to `tests/run`."""
    if path := os.environ.get("FAIRLOCK_SKIPPED"):
        with open(path, "a") as file:
            file.write(f"packaging: {reason}\n")
    pytest.skip(reason)


def require(program):
    """Return the path of a program, or skip the test if it is missing."""
    path = shutil.which(program)
    if path is None:
        skip(f"{program} not found")
    return path


def loopback():
    """Return a random address in 127/8, so that tests can use fixed ports."""
    return ".".join(["127", *(str(random.randint(1, 254)) for _ in range(3))])


class Node:
    """A server process with captured output."""

    def __init__(self, arguments, env, program=(BINARY,)):
        self.log = []
        self.process = subprocess.Popen(
            [*map(str, program), *map(str, arguments)],
            env=clean_env(env),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.listening = threading.Event()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        for line in self.process.stdout:
            self.log.append(line)
            if line.startswith("listening on "):
                self.listening.set()
        # The process has exited, so do not let a waiter run into its timeout.
        self.listening.set()

    def wait_until_listening(self):
        self.listening.wait(TIMEOUT)
        assert any(line.startswith("listening on ") for line in self.log), "".join(self.log)
        return self

    def stop(self):
        """Send SIGTERM, and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(TIMEOUT)


@pytest.fixture
def start():
    """Yield a function that starts servers. They are killed after the test."""
    nodes = []

    def start(arguments, env, **options):
        node = Node(arguments, env, **options)
        nodes.append(node)
        return node

    yield start
    for node in nodes:
        if node.process.poll() is None:
            node.process.kill()
        node.process.wait(TIMEOUT)


def wait_for_cluster(servers, env):
    """Wait until the first server is active and all others are synced."""

    def is_formed():
        done = run(BINARY, "status", "--json", env=env | {"FAIRLOCK_SERVERS": servers[0]})
        if done.returncode != 0:
            return False

        for node in json.loads(done.stdout)["nodes"]:
            if node["server"] == servers[0]:
                return node["role"] == "active" and len(node["standbys"]) == len(servers) - 1
        return False

    wait_for(is_formed, "cluster formation")


def status_of(url, token=None):
    """Return the HTTP status of a GET request. Like the kubelet, accept any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    request = urllib.request.Request(
        url, headers={"Authorization": f"Bearer {token}"} if token else {}
    )
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT, context=context) as result:
            return result.status
    except urllib.error.HTTPError as error:
        return error.code


def dockerfile():
    """Return the instructions and environment of the Dockerfile's final stage.

    Each instruction is a pair of its keyword and the rest of its line.
    """
    text = (PACKAGING / "Dockerfile").read_text()
    # Remove the comments, and join the continued lines.
    text = re.sub(r"^#.*\n", "", text, flags=re.M).replace("\\\n", " ")
    stage = text[text.rindex("\nFROM ") :].strip().splitlines()
    instructions = [line.split(None, 1) for line in stage if line.strip()]

    env = {}
    for word, rest in instructions:
        if word == "ENV":
            env |= dict(pair.split("=", 1) for pair in rest.split())
    return instructions, env


def command_of(instructions, word):
    """Return the arguments of CMD or ENTRYPOINT."""
    return next(json.loads(rest) for name, rest in instructions if name == word)
