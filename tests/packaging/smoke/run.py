"""Smoke tests of the server, the CLI and the clients. Runs on Linux, macOS and Windows."""

import argparse
import ctypes
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

HERE = Path(__file__).absolute().parent
BINDINGS = HERE.parents[2] / "bindings"
WINDOWS = sys.platform == "win32"

# These times are in seconds. The first two are generous, because the tests also run in emulators.
TIMEOUT = 60
RETRY_FOR = 30
# A lease that outlasts any test.
LONG_LEASE = 300
# A lease that a test waits out. `run` renews it in the background, so it leaves time for that.
SHORT_LEASE = 3

# Exit codes of `fairlock`.
EXIT_FAILURE = 1
EXIT_LOST = 74
EXIT_NOT_FOUND = 127
EXIT_CTRL_C = 130
# How `subprocess` reports the end of `fairlock run` after `Process.interrupt`.
INTERRUPTED = EXIT_CTRL_C if WINDOWS else -signal.SIGTERM

# A command for `fairlock run`. Its child connects to a port and lives until that connection closes.
# The arguments are the port, and "wait" or "exit": whether the command waits for its child.
PROCESS_TREE = """
import subprocess, sys
code = f"import socket; socket.create_connection(('127.0.0.1', {sys.argv[1]})).recv(1)"
child = subprocess.Popen([sys.executable, "-c", code])
if sys.argv[2] == "wait":
    child.wait()
"""

# Sends Ctrl+C to the console of a process.
CTRL_C = """
import ctypes, sys
kernel32 = ctypes.windll.kernel32
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
kernel32.SetConsoleCtrlHandler(None, True)
assert kernel32.GenerateConsoleCtrlEvent(0, 0)
"""


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def free_addresses(count):
    """Returns distinct addresses on which nothing listens."""
    with ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in bound]


class Process(subprocess.Popen):
    """Writes its output to files in `logs`. On Windows, it has its own console."""

    def __init__(self, command, logs, **options):
        self.out = logs / "out"
        self.err = logs / "err"
        if WINDOWS:
            options["creationflags"] = subprocess.CREATE_NO_WINDOW
        with self.out.open("w") as out, self.err.open("w") as err:
            super().__init__(command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, **options)

    def output(self):
        return self.out.read_text("utf-8") + self.err.read_text("utf-8")

    def expect(self, pattern):
        """Waits for output that matches `pattern`, and returns the match."""
        eventually(lambda: self.poll() is not None or re.search(pattern, self.output()))
        match = re.search(pattern, self.output())
        assert match, self.output()
        return match

    def finish(self, code=0):
        """Waits for the exit, checks its code, and returns the standard output."""
        self.wait(TIMEOUT)
        assert self.returncode == code, f"exit code {self.returncode}\n{self.output()}"
        return self.out.read_text("utf-8").strip()

    def interrupt(self):
        """Sends Ctrl+C on Windows, and SIGTERM elsewhere."""
        if WINDOWS:
            subprocess.run([sys.executable, "-c", CTRL_C, str(self.pid)], check=True)
        else:
            self.terminate()

    def crash(self):
        self.kill()
        self.wait()


class Case(unittest.TestCase):
    def setUp(self):
        self.dir = Path(tempfile.mkdtemp(prefix="fairlock-"))
        self.addCleanup(shutil.rmtree, self.dir, ignore_errors=True)
        excluded = ("FAIRLOCK_", "XDG_STATE_HOME", "STATE_DIRECTORY")
        self.env = {name: os.environ[name] for name in os.environ if not name.startswith(excluded)}

    def spawn(self, *command, cwd=None, detach=False, **env):
        """Starts a process that is killed after the test. `env` adds environment variables."""
        logs = Path(tempfile.mkdtemp(dir=self.dir))
        process = Process(command, logs, cwd=cwd, env=self.env | env, start_new_session=detach)
        self.addCleanup(process.crash)
        return process

    def start(self, *arguments, detach=False):
        """Starts `fairlock`, whose default data directory is then inside `self.dir`."""
        home = {"LOCALAPPDATA" if WINDOWS else "HOME": str(self.dir)}
        return self.spawn(OPTIONS.fairlock, *arguments, detach=detach, **home)

    def cli(self, *arguments, code=0):
        """Runs `fairlock`, checks its exit code, and returns its standard output."""
        return self.start(*arguments).finish(code)

    def serve(self, *arguments, listen="127.0.0.1:0"):
        """Starts a server, and points `self.address` and all later commands at it."""
        server = self.start("serve", "--listen", listen, *arguments)
        self.address = server.expect(r"listening on (\S+)\n")[1]
        self.env["FAIRLOCK_SERVERS"] = self.address
        return server

    def inspect(self):
        """Returns the state of the key `k`, which the tests lock."""
        return json.loads(self.cli("inspect", "--json", "k"))


class Server(Case):
    def test_journal_keeps_a_lock_across_crashes(self):
        server = self.serve("--journal-sync", "batch")
        token = self.cli("acquire", f"--lease={LONG_LEASE}", "k")

        # A restart compacts the journal, so the second one reads what the first has written.
        for _ in range(2):
            server.crash()
            self.assertNotIn("ERROR", server.output())
            server = self.serve("--journal-sync", "batch", listen=self.address)
            self.assertEqual(self.inspect()["token"], token)

        self.cli("release", "k", token)
        next_token = self.cli("acquire", "k")
        self.assertGreater(int(next_token), int(token))

    def test_failover_keeps_locks_and_token_order(self):
        addresses = free_addresses(2)
        peers = ",".join(addresses)
        options = ["--cluster-mode", "priority", "--peers", peers]
        # Both timeouts exceed their defaults, so that a slow node is not taken for a failed one.
        options += ["--failure-timeout", "3", "--discovery-timeout", "60"]

        nodes = []
        for index, address in enumerate(addresses):
            data_dir = f"{self.dir}/{index}"
            node = self.serve(*options, "--node", address, "--data-dir", data_dir, listen=address)
            nodes.append(node)
        active, standby = nodes
        self.env["FAIRLOCK_SERVERS"] = peers

        # Replication is asynchronous, so wait until both nodes have the lock.
        token = self.cli("acquire", f"--retry-for={RETRY_FOR}", f"--lease={LONG_LEASE}", "k")
        eventually(lambda: self.cli("status", "--json").count('"held":1') == len(nodes))

        # The first peer is active. Its successor grants higher tokens, and keeps the lock.
        active.crash()
        next_token = self.cli("acquire", f"--retry-for={RETRY_FOR}", "other")
        self.assertGreater(int(next_token), int(token))
        self.assertEqual(self.inspect()["token"], token)
        self.assertNotIn("ERROR", standby.output())

    def test_port_and_data_dir_are_exclusive(self):
        self.serve()
        same_data_dir = ["--listen", "127.0.0.1:0"]
        same_port = ["--listen", self.address, "--ephemeral"]

        for options in [same_data_dir, same_port]:
            second = self.start("serve", *options)
            second.finish(EXIT_FAILURE)
            second.expect("in use")

    def test_interrupted_server_exits_with_success(self):
        server = self.serve()
        server.interrupt()
        server.finish()

    def test_metrics_report_cpu_time_and_memory(self):
        server = self.serve("--admin", "127.0.0.1:0")
        admin = server.expect(r"admin on (\S+)\n")[1]

        with closing(HTTPConnection(admin, timeout=TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        self.assertRegex(metrics, r"process_cpu_seconds_total \d")
        self.assertRegex(metrics, r"process_resident_memory_bytes [1-9]")

    def test_bench_reports_its_workload(self):
        self.serve("--ephemeral")
        report = self.cli("bench", "--workload", "single", "--seconds", "0.2")
        self.assertIn("single", report)

    def test_demo_succeeds(self):
        self.cli("demo", "--fast")


class Run(Case):
    def setUp(self):
        super().setUp()
        self.server = self.serve("--ephemeral")

    def start_tree(self, *options, mode="wait"):
        """Returns the `run` process and a connection to its grandchild."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(TIMEOUT)
            command = [sys.executable, "-c", PROCESS_TREE, str(listener.getsockname()[1]), mode]
            # On macOS, `run` follows orphans only if it has no terminal.
            run = self.start("run", *options, "k", "--", *command, detach=True)
            grandchild, _ = listener.accept()
        self.addCleanup(grandchild.close)
        grandchild.settimeout(TIMEOUT)
        return run, grandchild

    def assert_exits(self, grandchild):
        """Waits until the grandchild's exit closes or resets its connection."""
        with suppress(ConnectionError):
            self.assertEqual(grandchild.recv(1), b"")

    def test_passes_key_and_token_and_returns_exit_code(self):
        exit_code = 7  # Arbitrary.
        program = (
            "import os; print(os.environ['FAIRLOCK_KEY'], os.environ['FAIRLOCK_TOKEN']); "
            f"exit({exit_code})"
        )
        output = self.cli("run", "k", "--", sys.executable, "-c", program, code=exit_code)
        self.assertRegex(output, r"^k \d+$")
        self.assertFalse(self.inspect()["held"])

    def test_missing_command_fails_and_leaves_the_key_free(self):
        self.cli("run", "k", "--", "no-such-command", code=EXIT_NOT_FOUND)
        self.assertFalse(self.inspect()["held"])

    def test_renews_lease(self):
        # The command outlasts the lease, so `run` would report a loss unless it renews.
        program = f"import time; time.sleep({SHORT_LEASE + 1})"
        self.cli("run", f"--lease={SHORT_LEASE}", "k", "--", sys.executable, "-c", program)

    def test_background_process_delays_release(self):
        run, grandchild = self.start_tree(mode="exit")
        if run.expect("holding the lock|no subreapers")[0] == "no subreapers":
            # Without subreapers, `run` cannot follow the orphan. Only an emulator may lack them.
            self.assertIn("QEMU_LD_PREFIX", os.environ)
            return

        # The command has exited, but its child still runs.
        self.assertTrue(self.inspect()["held"])

        # Closing the connection ends the child.
        grandchild.close()
        run.finish()
        self.assertFalse(self.inspect()["held"])

    def test_loss_stops_descendants(self):
        run, grandchild = self.start_tree(f"--lease={SHORT_LEASE}")
        self.server.crash()
        self.assert_exits(grandchild)
        run.finish(EXIT_LOST)

    def test_kill_stops_descendants(self):
        run, grandchild = self.start_tree()
        run.crash()
        self.assert_exits(grandchild)

    def test_interrupt_ends_run_and_releases_the_lock(self):
        program = "import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.1)"
        run = self.start("run", "k", "--", sys.executable, "-c", program)
        run.expect("ready")

        run.interrupt()
        run.finish(INTERRUPTED)
        self.assertFalse(self.inspect()["held"])

    def test_interrupt_cancels_wait(self):
        self.cli("acquire", f"--lease={LONG_LEASE}", "k")
        run = self.start("run", "k", "--", "not-reached")
        eventually(lambda: self.inspect()["waiters"] == 1)

        run.interrupt()
        run.finish(INTERRUPTED)
        self.assertEqual(self.inspect()["waiters"], 0)


class Clients(Case):
    def check(self, *command, **options):
        """Runs a client program against a new server. It prints "ok" if its checks pass."""
        self.serve("--ephemeral")
        client = self.spawn(*command, **options)
        self.assertEqual(client.finish(), "ok")

    def copy_library(self, name, destination):
        """Copies a shared library from the build directory, and returns the new path."""
        pattern = {"win32": "{}.dll", "darwin": "lib{}.dylib"}.get(sys.platform, "lib{}.so")
        return str(shutil.copy(OPTIONS.build_dir / pattern.format(name), destination))

    def test_c(self):
        if not OPTIONS.c:
            self.skipTest("needs --c")
        self.check(OPTIONS.c)

    def test_python(self):
        if not OPTIONS.python:
            self.skipTest("needs --python")
        if OPTIONS.build_dir:
            # Assemble the package from its sources and Cargo's library.
            package = self.dir / "packages/fairlock"
            ignore = shutil.ignore_patterns("*.so", "*.pyd")
            source = BINDINGS / "python/python/fairlock"
            shutil.copytree(source, package, ignore=ignore)
            module = "_native.pyd" if WINDOWS else "_native.so"
            self.copy_library("fairlock_python", package / module)
            self.env["PYTHONPATH"] = str(package.parent)

        self.check(OPTIONS.python, HERE / "client.py")

    def test_node(self):
        if not OPTIONS.node:
            self.skipTest("needs --node")
        options = {}
        if OPTIONS.build_dir:
            addon = self.copy_library("fairlock_node", self.dir / "fairlock.node")
            options = {"cwd": BINDINGS / "node", "FAIRLOCK_NODE_ADDON": addon}
        self.check(OPTIONS.node, HERE / "client.mjs", **options)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments go to unittest.")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--fairlock", help="test this executable and the installed packages")
    source.add_argument("--build-dir", type=Path, help="test Cargo's output, such as target/debug")
    parser.add_argument("--c", help="client.c, compiled")
    parser.add_argument("--python", help="the interpreter for client.py")
    parser.add_argument("--node", help="the runtime for client.mjs")

    # The tests read this global variable.
    OPTIONS, rest = parser.parse_known_args()
    if OPTIONS.build_dir:
        OPTIONS.fairlock = OPTIONS.build_dir / ("fairlock.exe" if WINDOWS else "fairlock")
    if WINDOWS:
        # The parent may have disabled Ctrl+C, and child processes would inherit that.
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)

    # Print the totals in the format that tests/run counts.
    result = unittest.main(argv=[sys.argv[0], *rest], exit=False, verbosity=2).result
    failed = len(result.failures) + len(result.errors)
    print(f"{result.testsRun - len(result.skipped) - failed} passed, {failed} failed")
    sys.exit(failed > 0)
