"""Process exit, and what happens to locks, pending calls and log records at that point.

A client must not delay or crash interpreter shutdown.
"""

import os
import pathlib
import re
import signal
import statistics
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from subprocess import CompletedProcess
from textwrap import dedent

import pytest

import fairlock
from conftest import SHORT_LEASE, TIMEOUT, FakeServer, run, start, until

# The seconds for which an exit waits for releases and cancellations that are in flight.
EXIT_TIMEOUT = 1
# The approximate number of exits, which the scenarios share.
EXITS = int(os.environ.get("FAIRLOCK_TEST_EXITS", "60"))

PREAMBLE = f"""
import asyncio, os, sys, threading, time, fairlock

SHORT_LEASE = {SHORT_LEASE}
"""

# Installs a finalizer that releases the GIL, so that daemon threads wake up during shutdown. A
# scenario can end with `started.wait()`, to exit just as another thread pauses.
SLOW_SHUTDOWN = """
SHUTDOWN_SECONDS = 0.1
# A pause that begins with the shutdown also ends during it.
PAUSE_SECONDS = 0.03
# This many callbacks in a row, with one pause each, outlast the shutdown.
CALLBACKS = 9

class Slow:
    # Bind the globals now, because the shutdown may clear them first.
    def __del__(self, sleep=time.sleep, seconds=SHUTDOWN_SECONDS):
        sleep(seconds)

sys.slow = Slow()
started = threading.Event()

def start_exit_and_pause():
    started.set()
    time.sleep(PAUSE_SECONDS)

def on_lost(reason):
    start_exit_and_pause()
"""


def with_slow_shutdown(source: str) -> str:
    return SLOW_SHUTDOWN + dedent(source)


# Scripts, keyed by the state in which they exit. Their argument is a key of their own, and the
# test holds the key "blocked".
SCENARIOS = {
    "idle": """
        client = fairlock.Client()
        client.connect()
    """,
    "never connected": "client = fairlock.Client()",
    "holding": """
        client = fairlock.Client()
        lock = client.acquire(sys.argv[1])
    """,
    "holding with keep-alive": """
        client = fairlock.Client()
        lock = client.acquire(sys.argv[1], keep_alive=True)
    """,
    "holding with on_lost": """
        client = fairlock.Client()
        lock = client.acquire(sys.argv[1], on_lost=print)
    """,
    "inside a scope": """
        scope = fairlock.Client().lock(sys.argv[1])
        lock = scope.__enter__()
    """,
    "held by a cycle": """
        class Box:
            pass

        box = Box()
        box.box = box
        box.lock = fairlock.Client().acquire(sys.argv[1])
    """,
    "waiting in a daemon thread": """
        client = fairlock.Client()
        threading.Thread(target=client.acquire, args=("blocked",), daemon=True).start()
        while not client.inspect("blocked").waiters:
            time.sleep(0.002)
    """,
    "working in daemon threads": """
        client = fairlock.Client()

        def work():
            while True:
                with client.lock(sys.argv[1]):
                    pass

        thread_count = 3
        for _ in range(thread_count):
            threading.Thread(target=work, daemon=True).start()
        time.sleep(0.02)  # Lets the threads start to compete for the key.
    """,
    # These two never reach the `print` that `TIMED` appends, so they start its timer themselves.
    "sys.exit in a scope": """
        with fairlock.Client().lock(sys.argv[1]):
            print(end="x", flush=True)
            sys.exit(0)
    """,
    "os._exit in a scope": """
        with fairlock.Client().lock(sys.argv[1]):
            print(end="x", flush=True)
            os._exit(0)
    """,
    "asyncio, holding": """
        async def main():
            global lock
            lock = await fairlock.AsyncClient().acquire(sys.argv[1])

        asyncio.run(main())
    """,
    "asyncio, waiting": """
        async def main():
            client = fairlock.AsyncClient()
            task = asyncio.create_task(client.acquire("blocked"))
            while not (await client.inspect("blocked")).waiters:
                await asyncio.sleep(0.002)

        asyncio.run(main())
    """,
    "asyncio, closed loop with a pending task": """
        loop = asyncio.new_event_loop()
        client = fairlock.AsyncClient()

        async def main():
            global task
            task = asyncio.ensure_future(client.acquire("blocked"))
            while not (await client.inspect("blocked")).waiters:
                await asyncio.sleep(0.002)

        loop.run_until_complete(main())
        task._log_destroy_pending = False  # Silences asyncio's warning about the task.
        loop.close()
    """,
    # The interpreter shuts down while these callbacks have released the GIL.
    "inside on_lost": with_slow_shutdown("""
        client = fairlock.Client()
        keys = [f"{sys.argv[1]}:{n}" for n in range(CALLBACKS)]
        locks = [client.acquire(key, lease=SHORT_LEASE, on_lost=on_lost) for key in keys]
        started.wait()
    """),
    "inside on_lost on an event loop": with_slow_shutdown("""
        async def main():
            client = fairlock.AsyncClient()
            keys = [f"{sys.argv[1]}:{n}" for n in range(CALLBACKS)]
            locks = [await client.acquire(key, lease=SHORT_LEASE, on_lost=on_lost) for key in keys]
            await asyncio.sleep(60)  # The process exits long before this ends.

        threading.Thread(target=lambda: asyncio.run(main()), daemon=True).start()
        started.wait()
    """),
    # The slow `call_soon` releases the GIL while a result is being delivered.
    "resolving a future": with_slow_shutdown("""
        class Loop(asyncio.SelectorEventLoop):
            def call_soon(self, callback, *arguments, context=None):
                time.sleep(0.001)
                return super().call_soon(callback, *arguments, context=context)

        async def main():
            client = fairlock.AsyncClient()
            while True:
                async with client.lock(sys.argv[1]):
                    started.set()

        threading.Thread(target=lambda: Loop().run_until_complete(main()), daemon=True).start()
        started.wait()
    """),
    # If the native module called the Python function `current_task`, it would stall there.
    "looking up the current task": with_slow_shutdown("""
        def stall(frame, event, argument):
            if frame.f_code.co_name == "current_task":
                while True:
                    start_exit_and_pause()

        async def main():
            scope = fairlock.AsyncClient().lock(sys.argv[1])
            sys.setprofile(stall)
            async with scope:
                pass
            started.set()

        threading.Thread(target=lambda: asyncio.run(main()), daemon=True).start()
        started.wait()
    """),
    "a running server": """
        server = fairlock.Server()
        client = fairlock.Client(server.address)
        lock = client.acquire("key")
    """,
    "inside wait_lost": with_slow_shutdown("""
        lock = fairlock.Client().acquire(sys.argv[1])
        threading.Thread(target=lock.wait_lost, daemon=True).start()
        time.sleep(0.05)  # Lets the thread begin its wait.
    """),
    # The conversion never ends, and keeps releasing the GIL.
    "converting an argument": with_slow_shutdown("""
        class Lease:
            def __float__(self):
                while True:
                    start_exit_and_pause()

        def acquire():
            fairlock.Client().acquire("k", lease=Lease())

        threading.Thread(target=acquire, daemon=True).start()
        started.wait()
    """),
}


# Runs a script and prints the time from its last statement to its exit.
TIMED = """
import subprocess, sys, time

script = {script!r} + "\\nprint(end='x', flush=True)"
flags = [flag for option in sys.warnoptions for flag in ("-W", option)]
command = [sys.executable, *flags, "-c", script, *sys.argv[1:]]
process = subprocess.Popen(command, stdout=subprocess.PIPE)

# The script prints one byte after its last statement.
process.stdout.read(1)
start_time = time.monotonic()
code = process.wait({timeout})
print(time.monotonic() - start_time)
process.stdout.close()
sys.exit(code)
"""


def unexpected(stderr: str) -> list[str]:
    """Return the lines that report neither an expired lock nor the locks that are held at exit."""
    return [line for line in stderr.splitlines() if not re.search("lost.*expired|stay held", line)]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_exit_is_prompt_and_clean(address: str, client: fairlock.Client, scenario: str) -> None:
    runs = EXITS // len(SCENARIOS) + 1
    script = TIMED.format(script=PREAMBLE + dedent(SCENARIOS[scenario]), timeout=TIMEOUT)

    def run_script(number: int) -> CompletedProcess[str]:
        # Cover both settings: the first run turns warnings into errors, and the others have the
        # default filters, as an application does.
        is_first_run = number == 0
        return run(script, address, f"key:{number}", strict=is_first_run)

    # The lease outlasts the test. Only two scripts run at a time, because their exits are timed.
    durations = []
    with client.lock("blocked", lease=600), ThreadPoolExecutor(2) as pool:
        for result in pool.map(run_script, range(runs)):
            assert (result.returncode, unexpected(result.stderr)) == (0, [])
            durations.append(float(result.stdout))

    # No scenario may run into the timeout. The median tolerates outliers on a busy machine.
    assert statistics.median_high(durations) < EXIT_TIMEOUT, durations


def test_exit_during_endless_callback(address: str) -> None:
    """A callback that is still running must neither delay nor crash the exit."""
    source = """
        running = threading.Event()

        def on_lost(reason):
            running.set()
            while True:
                time.sleep(0.001)

        lock = fairlock.Client().acquire("key", lease=SHORT_LEASE, on_lost=on_lost)
        running.wait()
    """
    # The callback has to wake up during the shutdown, which a single run can miss.
    attempts = 5
    for _ in range(attempts):
        result = run(PREAMBLE + dedent(source), address)
        assert (result.returncode, unexpected(result.stderr)) == (0, [])


def test_exit_releases_no_lock(address: str, client: fairlock.Client) -> None:
    source = """
        client = fairlock.Client()
        lock = client.acquire("acquired")
        client.acquire("discarded", keep_alive=True)
        client.lock("entered").__enter__()

        entered = threading.Event()

        def work():
            with client.lock("running"):
                entered.set()
                time.sleep(60)  # The process exits long before this ends.

        threading.Thread(target=work, daemon=True).start()
        entered.wait()
    """
    result = run(PREAMBLE + dedent(source), address, strict=False)

    assert "RuntimeWarning: a lock was discarded" in result.stderr
    held = {lock.key for lock in client.locks().locks}
    assert held == {"acquired", "discarded", "entered", "running"}

    # One warning at exit names all of them.
    (warning,) = re.findall("^fairlock: .* stay held .*", result.stderr, re.MULTILINE)
    assert set(re.findall('"(.*?)"', warning)) == held


@pytest.mark.parametrize("is_redirected", [False, True])
def test_exit_warns_in_a_file_only_if_that_is_stderr(
    address: str, tmp_path: pathlib.Path, is_redirected: bool
) -> None:
    path = tmp_path / "file"
    source = f"""
        lock = fairlock.Client().acquire("key")

        # A new file gets the lowest free descriptor.
        if not {is_redirected}:
            os.close(2)
        file = os.open({str(path)!r}, os.O_CREAT | os.O_WRONLY)
        if {is_redirected}:
            file = os.dup2(file, 2)
        assert file == 2
    """
    result = run(PREAMBLE + dedent(source), address)

    assert result.returncode == 0
    assert ("stay held" in path.read_text()) == is_redirected


def test_exit_handler_can_release(address: str, client: fairlock.Client) -> None:
    source = """
        import atexit

        atexit.register(lambda: print(lock.release()))  # Runs after any handler of the package.
        import fairlock

        lock = fairlock.Client().acquire("key")
    """
    result = run(source, address)
    assert (result.stdout, result.stderr) == ("True\n", "")
    assert not client.locked("key")


def test_exit_waits_for_a_started_release(fake_server: Callable[..., FakeServer]) -> None:
    token = 7

    def grant_but_never_release(fields: list[str]) -> str | None:
        match fields:
            case ["A", key, *_, tag]:
                return f"A {key} {token} {tag}"
        return None

    source = """
        async def main():
            lock = await fairlock.AsyncClient().acquire("key")
            release = asyncio.create_task(lock.release())
            await asyncio.sleep(0)  # Starts the release, whose task `asyncio.run` then cancels.

        asyncio.run(main())
    """
    server = fake_server(grant_but_never_release)
    result = run(PREAMBLE + dedent(source), server.address)
    assert result.returncode == 0, result.stderr

    # The server never replies. A client repeats a release after 200 ms, well within `EXIT_TIMEOUT`,
    # so a second request shows that the process has waited.
    until(lambda: sum(line.startswith(f"R key {token}") for line in server.lines) > 1)


def test_exit_undoes_an_undelivered_grant(address: str, client: fairlock.Client) -> None:
    source = """
        loop = asyncio.new_event_loop()
        client = fairlock.Client()
        held = client.acquire("key")
        task = loop.create_task(fairlock.AsyncClient().acquire("key", min_hold=600))
        task._log_destroy_pending = False  # Silences asyncio's warning about the task.
        while not client.inspect("key").waiters:
            loop.run_until_complete(asyncio.sleep(0.002))

        # The grant arrives while the loop is stopped. Its `min_hold` outlasts the test, so an
        # ordinary release would leave the key locked.
        held.release()
        assert client.locked("key")
    """
    result = run(PREAMBLE + dedent(source), address, strict=False)
    assert result.returncode == 0, result.stderr
    assert not client.locked("key")


def test_exit_flushes_log(address: str) -> None:
    source = """
        # Without the log thread, only the exit can write the record of the loss.
        fairlock._callbacks.start_logging = lambda: None

        lock = fairlock.Client().acquire("key", lease=SHORT_LEASE)
        lock.wait_lost()
    """
    result = run(PREAMBLE + dedent(source), address)
    assert "expired" in result.stderr


def test_sigterm_ends_blocked_process(address: str, client: fairlock.Client) -> None:
    with client.lock("key"):
        process = start("import fairlock; fairlock.Client().acquire('key')", address)
        until(lambda: client.inspect("key").waiters == 1)

        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == -signal.SIGTERM
        process.communicate()
        until(lambda: client.inspect("key").waiters == 0)
