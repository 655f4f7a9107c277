"""Validate the systemd unit and check its sandbox against the real server."""

import os
import re
import signal
import socket

import pytest

from conftest import (
    BINARY,
    EXIT_FAILED,
    EXIT_REFUSED,
    PACKAGING,
    TIMEOUT,
    loopback,
    require,
    run,
    skip,
    succeed,
)

UNIT = PACKAGING / "systemd/fairlock.service"
SECRET = PACKAGING / "systemd/secret.conf"

# More than any message that the server sends to systemd.
MAX_NOTIFICATION_BYTES = 100


def settings(path):
    """Return a unit's assignments in order."""
    return re.findall(r"^(\w+)=(.*)$", path.read_text(), re.M)


def value(name, path=UNIT):
    """Return the last value that a unit assigns to a setting."""
    return [text for known, text in settings(path) if known == name][-1]


@pytest.fixture
def installed(tmp_path):
    """A copy of the unit that points to the binary under test."""
    directory = tmp_path / "units"
    (directory / "fairlock.service.d").mkdir(parents=True)
    program = value("ExecStart").split()[0]
    (directory / "fairlock.service").write_text(UNIT.read_text().replace(program, str(BINARY)))
    (directory / "fairlock.service.d/secret.conf").write_text(SECRET.read_text())
    return directory / "fairlock.service"


def test_unit_verifies(installed):
    require("systemd-analyze")
    done = run(
        "systemd-analyze",
        "verify",
        "--man=no",
        installed,
        env={"SYSTEMD_UNIT_PATH": f"{installed.parent}:"},
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, "")

    # The check above means something only if systemd-analyze reports a mistake.
    broken = installed.parent / "broken.service"
    valid = f"RestartSec={value('RestartSec')}"
    broken.write_text(installed.read_text().replace(valid, "RestartSec=soon"))
    done = run("systemd-analyze", "verify", "--man=no", broken)
    assert "soon" in done.stderr, "an invalid unit is reported"


def test_sandbox_keeps_its_security_score(installed):
    require("systemd-analyze")
    # An empirical limit that catches a weakened sandbox. It is in tenths: a score of at most 1.2.
    succeed(
        "systemd-analyze", "security", "--offline=true", "--threshold=12", "--no-pager", installed
    )


def test_sandbox_shows_the_boot_id():
    """The server reads it from /proc/sys, to tell a crash from a loss of power."""
    for name, text in settings(UNIT):
        assert (name, text) != ("ProcSubset", "pid")
        assert name not in ("InaccessiblePaths", "TemporaryFileSystem") or "/proc" not in text


def test_sysusers_creates_user(tmp_path):
    # In an empty root, the result does not depend on the users of this machine.
    options = ["--dry-run", "--root", tmp_path]
    made = run(require("systemd-sysusers"), *options, PACKAGING / "systemd/sysusers.conf")
    assert made.returncode == 0, made.stderr

    assert re.findall(r"Creating user '?([\w-]+)", made.stderr) == [value("User")]
    assert re.findall(r"Creating group '?([\w-]+)", made.stderr) == [value("Group")]


def localize(text, directory):
    """Point the unit's state (%S), credentials (%d) and configuration at `directory`."""
    text = text.replace("%S", str(directory))
    text = text.replace("%d", f"{directory}/etc")
    return text.replace("/etc/fairlock/", f"{directory}/etc/")


def unit_arguments(directory):
    _program, *arguments = value("ExecStart").split()
    return [localize(word, directory) for word in arguments]


@pytest.fixture
def notify(tmp_path):
    """The socket on which systemd would receive the server's notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(tmp_path / "notify"))
        receiver.settimeout(TIMEOUT)
        yield receiver


@pytest.fixture
def env(tmp_path, notify):
    """The environment of the unit and its drop-in. The files that they name are in `tmp_path`."""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/secret").write_text("open sesame\n")
    sample = PACKAGING.parent / "fairlock.sample.toml"
    (tmp_path / "etc/fairlock.toml").write_text(sample.read_text())

    # systemd sets these for a unit with a StateDirectory and `Type=notify`.
    variables = {
        "STATE_DIRECTORY": f"{tmp_path}/{value('StateDirectory')}",
        "NOTIFY_SOCKET": notify.getsockname(),
    }
    for name, text in settings(UNIT) + settings(SECRET):
        if name == "Environment":
            variable, _, content = text.partition("=")
            variables[variable] = localize(content, tmp_path)

    return variables | {"FAIRLOCK_LISTEN": f"{loopback()}:7420"}


def test_server_reports_ready_survives_reload_and_reports_stopping(tmp_path, start, env, notify):
    node = start(unit_arguments(tmp_path), env)
    assert value("Type") == "notify"
    assert notify.recv(MAX_NOTIFICATION_BYTES) == b"READY=1\n"
    node.wait_until_listening()

    # The server uses the secret of the drop-in, and the state directory.
    client = {"FAIRLOCK_SERVERS": env["FAIRLOCK_LISTEN"]}
    with_secret = client | {"FAIRLOCK_SECRET_FILE": env["FAIRLOCK_SECRET_FILE"]}
    without_secret = run(BINARY, "status", env=client)
    assert without_secret.returncode == EXIT_REFUSED, without_secret.stderr
    succeed(BINARY, "status", env=with_secret)
    assert (tmp_path / "fairlock/term").exists(), "data is in the state directory"

    # A reload first checks the configuration of `ExecStart`, beside the server.
    check = next(text for name, text in settings(UNIT) if name == "ExecReload")
    assert check.replace(" --check", "") == value("ExecStart")
    _program, *arguments = localize(check, tmp_path).split()
    succeed(BINARY, *arguments, env=env)

    # The server survives the signal that the reload then sends.
    reload_signal = re.search(r"-(\w+)", value("ExecReload"))[1]
    node.process.send_signal(getattr(signal, f"SIG{reload_signal}"))
    succeed(BINARY, "status", env=with_secret)

    # It reports its shutdown.
    node.process.send_signal(signal.SIGTERM)
    assert notify.recv(MAX_NOTIFICATION_BYTES) == b"STOPPING=1\n"
    assert node.process.wait(TIMEOUT) == 0


def test_secret_drop_in_reloads_without_the_check():
    """The check needs the credential, which systemd may not mount for `ExecReload`."""
    commands = [text for name, text in settings(SECRET) if name == "ExecReload"]

    # An empty assignment discards the unit's commands, the last of which sends the signal.
    assert commands == ["", value("ExecReload")]


def test_readiness_reaches_an_abstract_notify_socket(tmp_path, start):
    """In NOTIFY_SOCKET, `@` stands for the zero byte that begins an abstract address."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(f"\0{tmp_path}")
        notify.settimeout(TIMEOUT)
        env = {"NOTIFY_SOCKET": f"@{tmp_path}", "FAIRLOCK_LISTEN": f"{loopback()}:7420"}
        start(["serve", "--ephemeral"], env)
        assert notify.recv(MAX_NOTIFICATION_BYTES) == b"READY=1\n"


def test_unit_sets_no_environment():
    """Environment variables would override the configuration file."""
    assert not [text for name, text in settings(UNIT) if name == "Environment"]


def test_restart_policy_covers_an_unresolved_host():
    """A host name may fail to resolve early in the boot, so systemd must keep trying."""
    # An interval of 0 removes the limit on the number of starts.
    assert value("StartLimitIntervalSec") == "0"

    done = run(BINARY, "serve", "--ephemeral", "--listen", "no-such-host.invalid:7420")
    assert done.returncode == EXIT_FAILED
    assert "no-such-host.invalid" in done.stderr

    # The unit restarts the server after that exit code.
    assert value("Restart") == "on-failure"
    assert done.returncode != int(value("RestartPreventExitStatus"))


def test_restart_policy_excludes_a_configuration_error(tmp_path):
    """Every restart would fail in the same way, so the exit code must prevent it."""
    wrong = tmp_path / "wrong.toml"
    wrong.write_text("lisen = 1\n")
    done = run(BINARY, "serve", "--config", wrong)
    assert "unknown setting lisen" in done.stderr
    assert done.returncode == int(value("RestartPreventExitStatus"))


def allowed_calls():
    """Return the system calls that the unit's filters allow."""
    allowed = set()
    for name, text in settings(UNIT):
        if name != "SystemCallFilter":
            continue
        calls = set()
        for group in text.removeprefix("~").split():
            calls |= expand(group)

        if text.startswith("~"):
            allowed -= calls
        else:
            allowed |= calls

    # systemd always allows these.
    return allowed | {"execve", "exit", "exit_group", "getrlimit", "rt_sigreturn"}


def expand(group):
    """Return the system calls of a group such as `@system-service`, or the one named call."""
    if not group.startswith("@"):
        return {group}

    calls = set()
    listing = succeed("systemd-analyze", "syscall-filter", "--no-pager", group)
    _heading, *lines = listing.splitlines()
    for line in lines:
        word = line.split("#")[0].strip()
        if word:
            calls |= expand(word)
    return calls


def test_syscall_filter_allows_server(tmp_path, start, env, notify):
    require("systemd-analyze")
    trace = tmp_path / "trace"
    strace = [require("strace"), "-f", "-qq", "-o", trace]
    if run(*strace, "true").returncode != 0:
        skip("ptrace is not permitted")

    # Trace a start, some requests, a reload and a shutdown.
    node = start(unit_arguments(tmp_path), env, program=[*strace, BINARY])
    assert notify.recv(MAX_NOTIFICATION_BYTES) == b"READY=1\n"
    client = {
        "FAIRLOCK_SERVERS": env["FAIRLOCK_LISTEN"],
        "FAIRLOCK_SECRET_FILE": env["FAIRLOCK_SECRET_FILE"],
    }
    succeed(BINARY, "run", "k", "--", "true", env=client)
    succeed(BINARY, "bench", "--workload", "pipelined", "--seconds", "0.2", env=client)

    # `node` is strace itself. Each line of the trace starts with a PID, and the first is the
    # server's.
    pid = int(trace.read_text().split()[0])
    os.kill(pid, signal.SIGHUP)
    succeed(BINARY, "acquire", "k", env=client)
    os.kill(pid, signal.SIGTERM)
    assert node.process.wait(TIMEOUT) == 0

    text = trace.read_text()
    called = set(re.findall(r"^\d+ +(\w+)\(", text, re.M))
    # The number is an arbitrary floor. An empty set would pass the next check.
    assert len(called) > 20, "the trace was not parsed"
    assert called - allowed_calls() == set()

    # MemoryDenyWriteExecute forbids memory that is both writable and executable.
    assert not [line for line in text.splitlines() if "PROT_WRITE|PROT_EXEC" in line]
