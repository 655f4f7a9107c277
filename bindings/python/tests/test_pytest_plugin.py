"""The pytest plugin, in projects of its own."""

import os
import pathlib
import subprocess
import sys
from textwrap import dedent

import pytest

import fairlock
from conftest import PACKAGE, STRICT, run_python, snippets

TESTS = [code for code in snippets(PACKAGE / "README.md") if "def test_" in code]


@pytest.mark.slow
def test_readme_tests_pass(tmp_path: pathlib.Path) -> None:
    """Runs the README's tests, which use the plugin's fixtures."""
    (tmp_path / "test_user.py").write_text("\n".join(["import fairlock", *TESTS]))
    out = run_python(
        *STRICT, "-m", "pytest", "-q", "-p", "no:cacheprovider", tmp_path, cwd=tmp_path
    )
    count = "".join(TESTS).count("def test_")
    assert f"{count} passed" in out


@pytest.mark.slow
def test_isolation_uses_own_server_and_frees_leftover_locks(
    tmp_path: pathlib.Path, client: fairlock.Client, address: str
) -> None:
    """With `fairlock_isolate`, tests use their own server, and leave no locks to the next test."""
    (tmp_path / "pytest.ini").write_text("[pytest]\nfairlock_isolate = true")

    # The project creates its client at import, and still uses it after the session has ended.
    conftest = """
        import atexit, fairlock, os

        os.environ.setdefault("FAIRLOCK_TLS", "true")  # As load_dotenv() does.
        client = fairlock.Client(retry_for=0)
        atexit.register(client.status)
    """
    (tmp_path / "conftest.py").write_text(dedent(conftest))

    # Each attempt leaves a holder and a waiter behind. The second attempt passes only if both were
    # removed, and if the lock of the module's fixture was not. The leases outlast the run, so that
    # an expiry cannot pass for that removal. The waiter is a socket, because a client would log a
    # loss if the removal overtook its detach.
    test_user = """
        import os, pytest, socket
        from conftest import client

        waiters = []

        @pytest.fixture(scope="module")
        def long_lived():
            with client.lock("long-lived") as lock:
                yield lock

        @pytest.mark.parametrize("attempt", range(2))
        def test(long_lived, attempt):
            long_lived.renew()
            client.acquire("key", lease=600, blocking=False).detach()
            waiters.append(socket.create_connection(os.environ["FAIRLOCK_SERVERS"].split(":")))
            waiters[-1].sendall(b"A key 600 0\\n")
            while not client.inspect("key").waiters:
                pass
    """
    (tmp_path / "test_user.py").write_text(dedent(test_user))

    # The plugin must override both settings. With TLS, the client could not connect.
    environment = {**os.environ, "FAIRLOCK_SERVERS": address, "FAIRLOCK_TLS": "true"}
    command = [sys.executable, "-m", "pytest"]

    # If the project's tests used this server, they would fail to acquire the key.
    with client.lock("key"):
        result = subprocess.run(
            command, capture_output=True, text=True, cwd=tmp_path, env=environment
        )

    assert (result.returncode, result.stderr) == (0, "")
    assert "2 passed in" in result.stdout
    assert not client.locked("key")
