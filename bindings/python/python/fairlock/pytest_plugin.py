"""Pytest fixtures that start embedded servers for each test, and the `fairlock_isolate` option."""

from collections.abc import Iterator

import pytest

from ._server import Server
from .testing import Cluster

# These configure access to the developer's server, and the embedded one would reject them.
_CREDENTIALS = ("SECRET", "SECRET_FILE", "TLS", "CA_FILE", "CERT_FILE", "KEY_FILE", "SERVER_NAME")
_isolated = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    description = "start an embedded server for the session and point FAIRLOCK_SERVERS at it"
    parser.addini("fairlock_isolate", description, type="bool", default=False)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    # conftest.py and other plugins may import the application, which creates its client.
    if early_config.getini("fairlock_isolate"):
        server, environment = Server(), pytest.MonkeyPatch()
        early_config.add_cleanup(server.kill)
        early_config.add_cleanup(environment.undo)
        environment.setenv("FAIRLOCK_SERVERS", server.address)
        for name in _CREDENTIALS:
            environment.delenv(f"FAIRLOCK_{name}", raising=False)
        early_config.stash[_isolated] = True


def pytest_configure(config: pytest.Config) -> None:
    # A plugin that conftest.py loads misses the hook above.
    if config.getini("fairlock_isolate") and _isolated not in config.stash:
        raise pytest.UsageError("fairlock_isolate needs the option -p fairlock.pytest_plugin")


@pytest.fixture
def fairlock_server() -> Iterator[Server]:
    """A server on a free loopback port. Connect to `fairlock_server.address`."""
    with Server() as server:
        yield server


@pytest.fixture
def fairlock_cluster() -> Iterator[Cluster]:
    """A three-node cluster. Connect to `fairlock_cluster.addresses`."""
    with Cluster() as cluster:
        yield cluster
