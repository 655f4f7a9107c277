"""The exit of a `multiprocessing` child, which may bypass the interpreter's shutdown."""

import pathlib
import re
from subprocess import CompletedProcess
from textwrap import dedent

import pytest

import fairlock
from conftest import run

METHODS = ["fork", "forkserver", "spawn"]

# Runs the `child` function of a script in a child process.
MAIN = """
if __name__ == "__main__":
    process = multiprocessing.get_context(sys.argv[1]).Process(target=child)
    process.start()
    process.join()
    sys.exit(process.exitcode)
"""


def run_child(
    source: str, method: str, address: str, directory: pathlib.Path
) -> CompletedProcess[str]:
    # A child imports the main module, so that has to be a file.
    script = directory / "main.py"
    imports = "import asyncio, atexit, multiprocessing, sys, threading, time, fairlock\n"
    script.write_text(imports + dedent(source) + MAIN)

    launcher = f"import runpy; runpy.run_path({str(script)!r}, run_name='__main__')"
    result = run(launcher, address, method, strict=False)
    assert result.returncode == 0, result.stderr
    return result


def held_keys(stderr: str) -> list[list[str]]:
    """Return the keys of each warning about held locks. Fail on any other output."""
    lines = stderr.splitlines()
    assert all("stay held" in line or "stays held" in line for line in lines), stderr
    return [re.findall('"(.*?)"', line) for line in lines]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("created", ["at import", "in the child"])
def test_child_warns_of_held_lock(
    address: str, client: fairlock.Client, tmp_path: pathlib.Path, method: str, created: str
) -> None:
    source = f"""
        client = fairlock.Client() if {created == "at import"} else None

        def child():
            global lock
            lock = (client or fairlock.Client()).acquire("key")
    """
    result = run_child(source, method, address, tmp_path)

    assert held_keys(result.stderr) == [["key"]]
    assert client.locked("key")


@pytest.mark.parametrize("method", METHODS)
def test_exit_handler_of_child_can_release(
    address: str, client: fairlock.Client, tmp_path: pathlib.Path, method: str
) -> None:
    source = """
        def child():
            # Both handlers are registered before the client exists.
            locks = []
            atexit.register(lambda: locks.pop().release())
            multiprocessing.util.Finalize(None, lambda: locks.pop().release(), exitpriority=-100)

            client = fairlock.Client()
            locks += [client.acquire("first"), client.acquire("second")]
    """
    result = run_child(source, method, address, tmp_path)

    assert result.stderr == ""
    assert not client.locks().locks


def test_forked_child_ignores_locks_of_parent(address: str, tmp_path: pathlib.Path) -> None:
    source = """
        client = fairlock.Client()
        lock = client.acquire("parent")
        atexit.register(lambda: print(lock.release()))

        def child():
            with client.lock("child"):
                pass
    """
    result = run_child(source, "fork", address, tmp_path)
    assert (result.stdout, result.stderr) == ("True\n", "")


def test_daemon_threads_of_child_report_no_failure(
    address: str, client: fairlock.Client, tmp_path: pathlib.Path
) -> None:
    source = """
        def child():
            global lock
            client = fairlock.Client()
            lock = client.acquire("key", on_lost=print)

            async def wait():
                await fairlock.AsyncClient().acquire("blocked")

            threading.Thread(target=client.acquire, args=["blocked"], daemon=True).start()
            threading.Thread(target=asyncio.run, args=[wait()], daemon=True).start()
            while client.inspect("blocked").waiters < 2:
                time.sleep(0.002)

            # Gives the threads time to run after the exit has cancelled their calls.
            multiprocessing.util.Finalize(None, time.sleep, [0.1], exitpriority=-sys.maxsize - 1)
    """
    with client.lock("blocked"):
        result = run_child(source, "forkserver", address, tmp_path)

    assert result.stdout == ""
    assert held_keys(result.stderr) == [["key"]]
