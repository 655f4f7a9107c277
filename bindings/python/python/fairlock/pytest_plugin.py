"""Pytest fixtures that start embedded servers for each test."""

from collections.abc import Iterator

import pytest

from ._server import Server
from .testing import Cluster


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
