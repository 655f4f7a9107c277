"""The package's type information, checked with mypy."""

import pathlib

import pytest

import fairlock
from conftest import EXAMPLES, PACKAGE, run_python
from fairlock import testing

ALLOWLIST = PACKAGE / "tests" / "stubtest_allowlist.txt"


@pytest.mark.slow
def test_stubs_match_runtime() -> None:
    options = ["--allowlist", str(ALLOWLIST), "--ignore-unused-allowlist"]
    run_python("-m", "mypy.stubtest", "fairlock", *options, cwd=PACKAGE)


@pytest.mark.slow
def test_mypy_strict(tmp_path: pathlib.Path) -> None:
    # The runs share a new cache, so that the standard library is analysed only once.
    mypy = ["-m", "mypy", "--strict", f"--cache-dir={tmp_path}"]
    run_python(*mypy, "--package", "fairlock", cwd=EXAMPLES)
    run_python(*mypy, *EXAMPLES.glob("*.py"), cwd=EXAMPLES)
    run_python(*mypy, ".", cwd=PACKAGE / "tests")


def misspellings(client: fairlock.Client, lock: fairlock.Lock) -> object:
    """Never called. `test_mypy_strict` fails if an ignored error does not occur."""
    return (
        fairlock.Clinet,  # type: ignore[attr-defined]
        client.lock("key", lesae=5),  # type: ignore[call-arg]
        client.try_acquire("key", wait=5),  # type: ignore[call-arg]
        lock.tokne,  # type: ignore[attr-defined]
        lock.lost_reason == "expird",  # type: ignore[comparison-overlap]
        lock.wait_lost() == "relased",  # type: ignore[comparison-overlap]
        fairlock.LockLost().reason == "takne",  # type: ignore[comparison-overlap]
    )


async def subclasses() -> None:
    """Never called. `test_mypy_strict` fails if `with` yields the base class."""

    class Client(fairlock.Client): ...

    class AsyncClient(fairlock.AsyncClient): ...

    class Server(fairlock.Server): ...

    class Cluster(testing.Cluster): ...

    with Client() as client, Server() as server, Cluster() as cluster:
        async with AsyncClient() as async_client:
            _: tuple[Client, AsyncClient, Server, Cluster] = client, async_client, server, cluster
