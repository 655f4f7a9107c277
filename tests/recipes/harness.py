"""Shared fixtures and helpers. The sandbox replaces ports 7420 to 7439 with free ones.

The `run` script loads this module as a pytest plugin, because the name `conftest` belongs to that
of tests/docs, which has the sandbox.
"""

import importlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psycopg
import pytest
from redis import Redis

import accounts
import fairlock
from polling import wait_for

RECIPES = Path(accounts.__file__).resolve().parents[1]
# A PYTHONPATH with the directory of every recipe.
RECIPE_MODULES = os.pathsep.join(str(path) for path in RECIPES.iterdir() if path.is_dir())
# Ignores the environment's proxy settings, because all servers are local.
urlopen = build_opener(ProxyHandler({})).open

# How long to wait for any event, in seconds. This is a margin for loaded machines.
TIMEOUT = 60


def eventually(probe):
    """Poll until `probe` returns a true value, and return it. A server may still be starting."""
    return wait_for(probe, timeout=TIMEOUT, ignore=(OSError, psycopg.OperationalError))


def spawn_python(sandbox, arguments):
    """Run `python -m ARGUMENTS` in the sandbox, where it can import the recipes."""
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    return sandbox.spawn(sys.executable, "-B", "-m", *sandbox.map_ports(arguments).split())


def install_node_packages(sandbox):
    """Make fairlock, Express, pg and OpenTelemetry importable from the sandbox's home directory."""
    modules = sandbox.home / "node_modules"
    modules.mkdir()
    (modules / "fairlock").symlink_to(RECIPES.parents[1] / "bindings/node")
    for name in "express", "pg", "@opentelemetry":
        (modules / name).symlink_to(Path(os.environ["RECIPE_NODE_MODULES"], name))

    # Node.js resolves the link, so fairlock would not find its peer dependency beside it.
    sandbox.env["NODE_PATH"] = str(modules)

    # Give the sandbox a copy of the addon, which is built beside the server binary.
    addon = Path(os.environ["FAIRLOCK_BIN"]).with_name("libfairlock_node.so")
    copy = sandbox.home / "fairlock.node"
    shutil.copy(addon, copy)
    sandbox.env["FAIRLOCK_NODE_ADDON"] = str(copy)


def import_recipe(name, sandbox, monkeypatch):
    """Import a recipe whose module-level client reads the sandbox's environment."""
    for variable, value in sandbox.env.items():
        monkeypatch.setenv(variable, value)

    # An earlier test's import has a client for that test's server.
    sys.modules.pop(name, None)
    return importlib.import_module(name)


@pytest.fixture
def client(sandbox):
    """Start a node at the sandbox's default address, and return a client for it."""
    sandbox.serve()
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        yield client


class RaftCluster:
    """Three nodes, which the sandbox's programs use instead of the default address."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        addresses = [sandbox.map_ports(f"127.0.0.1:{port}") for port in (7421, 7422, 7423)]
        peers = ",".join(addresses)
        sandbox.env["FAIRLOCK_SERVERS"] = peers

        self.nodes = {}
        for index, address in enumerate(addresses):
            options = f"--cluster-mode raft --peers {peers} --node {address} --data-dir raft{index}"
            self.nodes[address] = sandbox.spawn("fairlock", "serve", *options.split())
        eventually(lambda: "3 of 3 voters synced" in self.status())

    def status(self):
        command = ["fairlock", "status"]
        return subprocess.run(command, env=self.sandbox.env, capture_output=True, text=True).stdout

    def kill_active(self):
        active = eventually(lambda: re.search(r"^(\S+) +active ", self.status(), re.M))
        node = self.nodes[active[1]]
        node.kill()
        node.wait()


@pytest.fixture
def cluster(sandbox):
    return RaftCluster(sandbox)


@pytest.fixture(scope="session")
def postgres():
    """Start PostgreSQL on a Unix socket, and return its directory."""
    pg_ctl = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory() as data:

        def control(*arguments):
            subprocess.run([pg_ctl, "-sD", data, *arguments], user=user, cwd=data, check=True)

        shutil.chown(data, user or os.geteuid())
        control("initdb", "-o", "--no-sync --auth=trust --username=postgres")
        # The server runs without fsync (-F) and without TCP (-h ''), and has its socket in `data`.
        control("start", "-l", "log", "-o", f"-F -h '' -k {data}")
        yield data
        control("stop")


@pytest.fixture
def db(postgres, sandbox):
    """Return a connection to a database with accounts 1 and 2, and point the sandbox at it."""
    sandbox.env.update(PGHOST=postgres, PGUSER="postgres")
    with psycopg.connect(host=postgres, user="postgres", autocommit=True) as db:
        db.execute((RECIPES / "accounts.sql").read_text())
        db.execute("INSERT INTO accounts (id) VALUES (1), (2)")
        yield db

        # All tests share the server, so leave it empty.
        db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")


@pytest.fixture
def redis(sandbox):
    """Start Redis, and return a client for it."""
    sandbox.spawn("redis-server", "--bind", "127.0.0.1", "--port", sandbox.map_ports("7430"))
    eventually(lambda: sandbox.connect(7430))
    with Redis("127.0.0.1", sandbox.ports[7430]) as redis:
        yield redis


# Settings whose router sends reads to a broken replica, so a recipe must read from the primary.
DJANGO_SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "django_views"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "ATOMIC_REQUESTS": True
    },
    "replica": {},  # Any read from it fails.
}
class Router:
    def db_for_read(self, model, **hints):
        return "replica"
DATABASE_ROUTERS = [Router()]
"""
