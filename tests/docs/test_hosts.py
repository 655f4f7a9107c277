"""Runs docs/deployment.md and the runbooks as printed, as root.

Each host has its own network, processes, /etc, /usr/local and /var/lib. The scripts in hosts/ take
the place of SSH and systemd. The nodes, their account and Prometheus are real.

The steps run as scripts. An operator would paste them, and one test checks that this is safe.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from conftest import REFUSED, ROOT, UNREACHABLE, blocks, wait_until

SCRIPTS = ROOT / "tests/docs/hosts"
NAMES = ["operator", "monitor", "app", *(f"lock-{letter}" for letter in "abcdef")]
ADDRESSES = {name: f"10.0.0.{number}" for number, name in enumerate(NAMES, 1)}
PROMETHEUS = shutil.which("prometheus", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
PROMETHEUS_UNIT = """\
ExecStart=/usr/local/bin/prometheus --config.file /etc/prometheus/prometheus.yml \
--storage.tsdb.path /var/lib/prometheus
User=prometheus
StateDirectory=prometheus
"""
# The steps of docs/runbooks/change-mode.md that lead from Raft mode to priority mode.
TO_PRIORITY = ["to-priority", "start-priority", "raise-term"]
VERSION = r"\d+\.\d+\.\d+"
BOTH_MODES = pytest.mark.parametrize("mode", ["priority", "raft"])
# A generous 20 minutes, because a test installs a cluster and may build the client.
pytestmark = pytest.mark.timeout(1200)


def steps(page, *names):
    """Return a script of the page's blocks with these names, in the order of the names.

    A check follows each block, because `bash -e` alone would ignore a failed `a && b`.
    """
    found = [block for block in blocks(f"docs/{page}.md") if block.directive == "example"]
    assert set(names) <= {block.argument for block in found}
    chosen = [block.code for name in names for block in found if block.argument == name]
    return "".join(f"{code}[ $? = 0 ]\n" for code in chosen)


def listing(name):
    """Return the one block of docs/deployment.md that has this name."""
    [code] = [block.code for block in blocks("docs/deployment.md") if block.argument == name]
    return code


def term_of(token):
    """A token's term lies above its low 32 bits."""
    return token >> 32


def check_followers(output: str, *hosts: str) -> None:
    """Check that the output of `fairlock member add` lists the hosts as followers."""
    for host in hosts:
        assert re.search(rf"{host}:7420 +\d+ +follower", output), output


class Site:
    """The hosts, and the operator's machine, which has the bridge that connects them."""

    def __init__(self, home, cleanup):
        self.home = home
        self.cleanup = cleanup
        self.machines = {}
        self.env = {"HOSTS": str(home), "PATH": f"{SCRIPTS}:{home}:{os.environ['PATH']}"}
        (home / "fairlock").symlink_to(Path(os.environ["FAIRLOCK_BIN"]).resolve())
        (home / "cluster.sh").write_text(listing("cluster.sh"))
        (home / "fairlock.toml").write_text(listing("fairlock.toml"))

        self.boot("operator")
        self.run(f"ip link add lan type bridge; ip address add {ADDRESSES['operator']}/24 dev lan")
        # Without an address of its own, a bridge takes one from its ports, which come and go.
        self.run("ip link set lan address 02:00:00:00:00:01 up")

    def boot(self, name, *options):
        """Start a machine in new namespaces. The options are passed to `unshare`."""
        machine = subprocess.Popen(
            ["unshare", "--net", "--mount", *options, SCRIPTS / "boot"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.cleanup.enter_context(machine)
        self.cleanup.callback(self.power_off, machine)

        # The boot script copies its input to /etc/hosts.
        machine.stdin.writelines(f"{address} {host}\n" for host, address in ADDRESSES.items())
        machine.stdin.close()
        first_line = machine.stdout.readline()
        assert first_line == "booted\n"

        self.machines[name] = machine
        # hosts/ssh finds the machine's namespaces through this file.
        (self.home / name).write_text(str(machine.pid))

    def power_off(self, machine):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(machine.pid, signal.SIGKILL)

    def add(self, *names):
        """Boot empty hosts, which replace any hosts of the same names."""
        for name in names:
            if name in self.machines:
                self.run(f"ip link delete {name}")
                self.power_off(self.machines[name])

            self.boot(name, "--pid", "--mount-proc", "--fork", "--kill-child")

            # A replacement keeps the MAC address, so that the other hosts' ARP caches stay valid.
            mac = f"02:00:00:00:01:{NAMES.index(name):02}"
            self.run(f"""
                ip link add {name} type veth peer eth0 address {mac} netns {self.machines[name].pid}
                ip link set {name} master lan up
                ssh root@{name} 'ip address add {ADDRESSES[name]}/24 dev eth0; ip link set eth0 up'
            """)

    def shell(self, script: str) -> list[str]:
        """Return the command that runs a script in the operator's directory."""
        enter = ["nsenter", "--target", str(self.machines["operator"].pid), "--net", "--mount"]
        return [*enter, "bash", "-ec", f"cd $HOSTS; . ./cluster.sh\n{script}"]

    def run(self, script, stdin=""):
        """Run a script in the operator's directory, and return its standard output."""
        return subprocess.run(
            self.shell(script),
            env=self.env,
            input=stdin,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        ).stdout

    def spawn(self, script: str) -> subprocess.Popen[str]:
        """Start a script in the operator's directory, with pipes for its input and output."""
        process = subprocess.Popen(
            self.shell(script),
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.cleanup.enter_context(process)
        self.cleanup.callback(self.power_off, process)
        return process

    def use_mode(self, mode: str) -> None:
        """Change the new cluster, which is in Raft mode, to this mode."""
        if mode == "priority":
            self.run(steps("runbooks/change-mode", *TO_PRIORITY))

    def wait_for_status(self, pattern: str) -> None:
        """Wait until the output of `fairlock status` matches, whatever its exit code."""
        wait_until(lambda: self.run("fairlock status || true"), pattern)

    def print_logs(self):
        """Pytest shows this output if the test has failed."""
        for host in sorted(name for name in self.machines if name.startswith("lock-")):
            print(host, self.run(f"ssh root@{host} cat /run/fairlock.log || true"), sep="\n")

    def add_monitor(self):
        """Add a host that runs Prometheus, configured as in the guide."""
        self.add("monitor")
        self.run(f"""
            ssh root@monitor 'systemd-sysusers --inline "u prometheus"'
            ssh root@monitor install {PROMETHEUS} /usr/local/bin
        """)
        self.run(
            "send monitor root /usr/local/lib/systemd/system/prometheus.service", PROMETHEUS_UNIT
        )
        self.run(
            "send monitor prometheus /etc/prometheus/prometheus.yml", listing("prometheus.yml")
        )
        self.run(steps("deployment", "monitor"))

    def wait_for_scrapes(self):
        """Wait until the guide's query, which counts the ready nodes, finds all three."""
        wait_until(lambda: self.run(listing("query").strip() + " || true"), r',"3"\]')

    def add_application(self):
        """Add the application's host, and give it the command and its credentials."""
        self.add("app")
        self.run("ssh root@app 'systemd-sysusers --inline \"g myapp\"'")
        self.run(f"ssh root@app install {self.home}/fairlock /usr/local/bin")
        self.run(steps("deployment", "application"))

    def write_report(self, command):
        """Run the fenced client, and return its token."""
        output = self.run(f"ssh root@app 'cd /var/lib && {command}'")
        return int(output.split()[-1])

    def hold_lock(self):
        """Acquire a lock that should survive the test's procedure, and return its token."""
        # The cluster may just have been restarted, so retry for a generous 30 s.
        return int(self.run("fairlock acquire held --lease 1h --retry-for 30"))

    def check_lock_survived(self, token):
        """Wait until the lock of `hold_lock` can be renewed."""
        renew = f"fairlock renew held {token} --lease 1h && echo renewed || true"
        wait_until(lambda: self.run(renew), "renewed")

    def check_recovered(self, token, hosts=("lock-a", "lock-b", "lock-c")):
        """Check that the hosts form a healthy cluster, and that the lock has survived."""
        for host in hosts:
            self.run(f"ready {host}")

        # The first host is active, the others are its standbys, and the command succeeds.
        active, *standbys = (f"{host}:7420" for host in hosts)
        probe = "fairlock status && echo healthy || true"
        rows = [rf"{active} +active +{VERSION} .* {','.join(standbys)}"]
        rows += [rf"{standby} +standby +{VERSION} .*" for standby in standbys]
        wait_until(lambda: self.run(probe), "\n".join(rows) + r"\n[\s\S]*healthy")

        self.check_lock_survived(token)


def skip_unless_hosts_can_run():
    """Skip the test if a tool or a privilege is missing, and record why in $FAIRLOCK_SKIPPED."""
    has_tools = PROMETHEUS and all(
        shutil.which(tool) for tool in ("ip", "curl", "systemd-sysusers")
    )
    if has_tools:
        probe = subprocess.run(["unshare", "--net", "--mount", "true"])
        if probe.returncode == 0:
            return

    reason = "the hosts need root, ip, curl, systemd-sysusers and Prometheus"
    if path := os.environ.get("FAIRLOCK_SKIPPED"):
        with open(path, "a") as file:
            file.write(f"docs: {reason}\n")
    pytest.skip(reason)


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """An archive with those files of a server release that install.sh reads."""
    skip_unless_hosts_can_run()

    patterns = [
        "*.md",
        "LICENSE-*",
        "fairlock.sample.toml",
        "docs",
        "core/README.md",
        "bindings/*/README.md",
        "bindings/c/include",
        "examples/c",
        "packaging",
    ]
    path = tmp_path_factory.mktemp("release") / "fairlock.tar.gz"
    with tarfile.open(path, "w:gz", compresslevel=0, dereference=True) as tar:
        tar.add(os.environ["FAIRLOCK_BIN"], "release/fairlock")
        for pattern in patterns:
            for file in ROOT.glob(pattern):
                tar.add(file, f"release/{file.relative_to(ROOT)}")

    yield path
    path.unlink()


@pytest.fixture
def site(archive, tmp_path):
    """A running Raft cluster of three hosts, installed as in the guide."""
    with contextlib.ExitStack() as cleanup:
        site = Site(tmp_path, cleanup)
        (tmp_path / "fairlock.tar.gz").symlink_to(archive)
        site.add("lock-a", "lock-b", "lock-c")
        cleanup.callback(site.print_logs)
        site.run(steps("deployment", "credentials", "start"))

        # The pages assume that lock-a is active. It takes the role if another node was elected.
        site.wait_for_status(r"lock-a:7420 +active")
        yield site


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """The command that runs the walk-through's program."""
    directory = tmp_path_factory.mktemp("client")
    (directory / "report.py").write_text(listing("connect") + listing("fenced"))
    build = [ROOT / "tests/docs/build-example", "report.py"]
    return " ".join(subprocess.check_output(build, cwd=directory, text=True).splitlines())


def test_walk_through_yields_a_monitored_cluster_that_survives_a_failover(site, client):
    # The service runs under its own account.
    owner = site.run("ssh root@lock-a stat -c %U /var/lib/fairlock/raft")
    assert owner == "fairlock\n"

    # Prometheus scrapes the nodes, and has loaded the alerts.
    site.add_monitor()
    site.wait_for_scrapes()
    assert "FairlockNoActiveNode" in site.run("curl -fsS http://monitor:9090/api/v1/rules")

    # The application can lock its own keys, and no others.
    site.add_application()
    first = site.write_report(client)
    denied = "FAIRLOCK_SECRET_FILE=credentials/myapp.login fairlock acquire other 2>&1 || true"
    assert "denied" in site.run(denied)

    # It still works after a failover.
    site.run(steps("deployment", "failover"))
    second = site.write_report(client)
    assert term_of(second) > term_of(first), "the failover has started a new term"


def test_cron_recipe_runs_once_as_the_walk_through_user(site: Site) -> None:
    site.add_application()
    site.run(
        "ssh root@app install /dev/stdin /usr/local/bin/make-report", "#!/bin/sh\necho report\n"
    )

    *variables, entry = (ROOT / "examples/recipes/cron/crontab").read_text().splitlines()
    command = entry.split(maxsplit=5)[5]  # It follows the five fields of the schedule.
    job = f"ssh root@app env -i {' '.join(variables)} {command}"

    assert site.run(job) == "report\n"
    assert site.run(job) == "", "the minimum hold skips a second run"


def test_ssh_does_not_consume_pasted_commands():
    """Without `-n`, ssh reads the lines that follow it, unless it is given other input."""
    pages = ["docs/deployment.md", *(ROOT / "docs/runbooks").glob("*.md")]
    lines = [line for page in pages for line in (ROOT / page).read_text().splitlines()]

    # These are the calls without `-n`. Each must be a command that is given its input.
    readers = [line for line in lines if "ssh root@" in line]
    assert readers
    assert all(re.search(r"/dev/stdin|tar -x|cat >", line) for line in readers), readers


@BOTH_MODES
def test_upgrade_keeps_locks(site, mode):
    site.use_mode(mode)
    token = site.hold_lock()
    site.run(steps("runbooks/upgrade", "upgrade"))
    site.check_recovered(token)


def test_upgrade_stops_at_a_node_that_cannot_rejoin(site):
    """The leader still lists the previous process, so only the node itself can tell."""
    token = site.hold_lock()

    # The new configuration names a cluster secret that the other nodes do not share.
    site.run("""
        for host in lock-b lock-c; do
            openssl rand -hex 32 | send $host fairlock /etc/fairlock/wrong-secret
        done
        sed -i s/cluster-secret/wrong-secret/ fairlock.toml
    """)
    lock_b_pid = site.run("ssh root@lock-b cat /run/fairlock.pid")

    with pytest.raises(subprocess.CalledProcessError):
        site.run(steps("runbooks/upgrade", "upgrade"))

    # The runbook upgrades lock-c first. It must stop there, before it restarts lock-b.
    assert "wrong-secret" in site.run("ssh root@lock-c cat /etc/fairlock/fairlock.toml")
    assert site.run("ssh root@lock-b cat /run/fairlock.pid") == lock_b_pid
    site.check_lock_survived(token)


def test_invalid_file_stops_an_upgrade_and_fails_a_reload(site):
    pid = site.run("ssh root@lock-c cat /run/fairlock.pid")

    # Root can read the file, but the service cannot.
    site.run("ssh root@lock-c chgrp root /etc/fairlock/users.toml")

    # Once the node has noticed that, `fairlock status` stops the upgrade in its first step.
    probe = "fairlock status 2>&1 || true"
    wait_until(lambda: site.run(probe), "lock-c:7420 has a problem: `users_file` failed to reload")

    # Until then, the validation stops it.
    skip_status = 'fairlock() { [ "$1" = status ] || command fairlock "$@"; }\n'
    for script in [
        skip_status + steps("runbooks/upgrade", "upgrade"),
        "ssh root@lock-c systemctl reload fairlock",
    ]:
        with pytest.raises(subprocess.CalledProcessError) as failure:
            site.run(f"exec 2>&1\n{script}")
        assert "users file /etc/fairlock/users.toml" in failure.value.stdout

    assert site.run("ssh root@lock-c cat /run/fairlock.pid") == pid


def check_credentials_revoked(site: Site) -> None:
    """Check that the cluster rejects each credential in the directory `first`."""
    for host in "lock-a", "lock-b", "lock-c":
        for old, exit_code in [
            ("SECRET_FILE=first/secret", REFUSED),
            ("SECRET_FILE=first/myapp.login", REFUSED),
            ("CA_FILE=first/ca.pem", UNREACHABLE),
        ]:
            with pytest.raises(subprocess.CalledProcessError) as failure:
                site.run(f"FAIRLOCK_SERVERS={host}:7420 FAIRLOCK_{old} fairlock inspect report")
            assert failure.value.returncode == exit_code, (host, old)

        # The admin port accepts only the new secret.
        for directory, status in [("first", "401"), ("credentials", "200")]:
            reply = site.run(f"""
                curl -sS -o /dev/null -w '%{{http_code}}' --cacert credentials/ca.pem \\
                    -H "Authorization: Bearer $(cat {directory}/admin-secret)" \\
                    https://{host}:7429/metrics
            """)
            assert reply == status, (host, directory)

        # The node no longer trusts the old CA.
        trusted = site.run(f"ssh root@{host} cat /etc/fairlock/ca.pem")
        assert (site.home / "first/ca.pem").read_text() not in trusted, host

    # lock-c presents the old cluster secret. It accepts both, so only its peers can object.
    site.run("""
        ssh root@lock-c 'systemctl stop fairlock && rm /run/fairlock.log'
        cat first/cluster-secret credentials/cluster-secret |
            send lock-c fairlock /etc/fairlock/cluster-secret
        ssh root@lock-c systemctl start fairlock
    """)
    for peer in "lock-a", "lock-b":
        rejection = f"peer rejected this node.*{peer}:7420.*secret"
        wait_until(lambda: site.run("ssh root@lock-c cat /run/fairlock.log"), rejection)

    # With the new secret, it can start again.
    site.run("""
        send lock-c fairlock /etc/fairlock/cluster-secret < credentials/cluster-secret
        ssh root@lock-c systemctl restart fairlock
    """)


def test_rotation_revokes_old_credentials_and_keeps_locks(site, client):
    page = "runbooks/rotate"
    site.add_monitor()
    site.add_application()
    token = site.hold_lock()

    # Save the files' owners and modes, and the original credentials.
    owners = "ssh root@lock-a 'stat -c \"%n %U %G %a\" /etc/fairlock/*'"
    before = site.run(owners)
    site.run("cp -r credentials first")

    # A second user joins. `accept` does not know its client, which keeps the old password.
    site.run(r"""
        sed -i 's/^users="myapp/& cron/' cluster.sh
        enroll credentials cron
        cp credentials/cron.login cron.login
        printf '[[user]]\nname = "cron"\nsecret_hash = [%s]\nkey_prefixes = ["cron"]\n' \
            "$(cat credentials/cron.hash)" >> credentials/users.toml
    """)
    cron_job = "FAIRLOCK_SECRET_FILE=cron.login fairlock run --retry-for 30 cron -- true"
    site.run(steps(page, "functions", "renew", "rotate", "relogin"))
    site.run(cron_job)
    site.write_report(client)

    # The check names that user alone.
    with pytest.raises(subprocess.CalledProcessError) as failure:
        site.run(steps(page, "functions", "unused"))
    assert set(re.findall(r'user="(.*?)"', failure.value.stdout)) == {"cron"}

    # Once its client has the new password, the rotation ends without a failed login.
    site.run("cp new/cron.login cron.login")
    site.run(steps(page, "functions", "relogin"))
    site.run(cron_job)
    site.run(steps(page, "functions", "unused", "remove"))
    site.run(cron_job)
    logs = site.run("for host in $hosts; do ssh root@$host cat /run/fairlock.log; done")
    assert "login failed" not in logs

    # Repeating the last step must fail without emptying the credentials, which the rest uses.
    with pytest.raises(subprocess.CalledProcessError):
        site.run(steps(page, "functions") + "accept new && rm -r old new")

    # Replacing the files has kept their owners and modes.
    assert site.run(owners) == before

    # The application has the new credentials, and a restarted node can read its files.
    site.write_report(client)
    site.run("ssh root@lock-c systemctl restart fairlock")
    site.check_recovered(token)

    check_credentials_revoked(site)
    site.check_recovered(token)

    # A restarted Prometheus has no old samples.
    site.run("ssh root@monitor 'systemctl stop prometheus; rm -r /var/lib/prometheus'")
    site.run("ssh root@monitor systemctl start prometheus")
    site.wait_for_scrapes()


def test_rotation_after_a_leak_keeps_a_running_job(site: Site) -> None:
    """This variant restarts no node. It runs in priority mode, which the previous test omits."""
    site.use_mode("priority")
    site.add_monitor()
    site.add_application()
    site.run("cp -r credentials first")

    # The job holds its lock until its input ends.
    job = site.spawn("""
        ssh root@app FAIRLOCK_SERVERS=$FAIRLOCK_SERVERS FAIRLOCK_CA_FILE=/etc/myapp/ca.pem \\
            FAIRLOCK_SECRET_FILE=/etc/myapp/secret "fairlock run report -- cat"
    """)
    site.wait_for_status(rf"active +{VERSION} +\d+ +1 ")  # One lock is held.

    site.run(steps("runbooks/rotate", "functions", "rotate", "remove"))

    job.communicate()
    assert job.returncode == 0
    check_credentials_revoked(site)


def test_changing_one_password_revokes_the_old_one_and_keeps_locks(site):
    page = "runbooks/rotate"
    site.add_application()
    token = site.hold_lock()
    site.run("cp credentials/myapp.login first.login")
    log_in = "FAIRLOCK_SECRET_FILE={} fairlock run --retry-for 30 report -- true"

    # A client that still has the old password works, and prevents its removal.
    site.run(steps(page, "functions", "password"))
    site.run(log_in.format("first.login"))
    with pytest.raises(subprocess.CalledProcessError) as failure:
        site.run(steps(page, "functions", "remove-password"))
    assert set(re.findall(r'user="(.*?)"', failure.value.stdout)) == {"myapp"}

    # A node that does not answer prevents it too.
    site.run(steps(page, "functions", "relogin"))
    site.run("ssh root@lock-b systemctl stop fairlock")
    with pytest.raises(subprocess.CalledProcessError) as failure:
        site.run(steps(page, "functions", "remove-password"))
    assert failure.value.stdout.endswith("lock-b did not answer\n")
    site.run("ssh root@lock-b systemctl start fairlock && ready lock-b")

    # Logins with the new password do not.
    site.run("ssh root@app cat /etc/myapp/secret > app.login")
    site.run(log_in.format("app.login"))
    site.run(steps(page, "functions", "remove-password"))

    # Only the new password works, and the operator's directory has it for the next rotation.
    with pytest.raises(subprocess.CalledProcessError) as failure:
        site.run(log_in.format("first.login"))
    assert failure.value.returncode == REFUSED
    site.run(log_in.format("app.login"))
    site.run("cmp app.login credentials/myapp.login")
    site.check_recovered(token)


@pytest.mark.parametrize(
    ("user", "entry", "is_editable"),
    [
        ("b", 'name = "b"\nsecret_hash = ["old"]', True),
        ("team/a", 'name = "team/a"\nsecret_hash = ["old"]', True),
        ("b", 'name = "b"\nsecret = "plain"', False),
        ("b", 'name="b"\nsecret_hash = ["old"]', False),
        ("b", 'secret_hash = ["old"]\nname = "b"', False),
        ("b", 'name = "b"\nsecret_hash = [\n"old",\n]', False),
    ],
)
def test_passwords_edits_only_its_user_or_fails(tmp_path, user, entry, is_editable):
    before = f'[[user]]\n{entry}\n\n[[user]]\nname = "c"\nsecret_hash = ["other"]\n'
    hash_file = tmp_path / f"credentials/{user}.hash"
    hash_file.parent.mkdir(parents=True)
    hash_file.write_text('"$new/+"\n')
    users = tmp_path / "credentials/users.toml"
    users.write_text(before)

    script = steps("runbooks/rotate", "functions") + f"passwords {user} credentials"
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True)

    if is_editable:
        assert done.returncode == 0, done.stderr
        assert users.read_text() == before.replace("old", "$new/+")
    else:
        assert done.returncode == 1
        assert f"cannot find the secret_hash of {user}" in done.stderr
        assert users.read_text() == before


@BOTH_MODES
def test_replacing_a_node_keeps_locks(site, mode):
    page = "runbooks/replace-node"
    site.use_mode(mode)
    token = site.hold_lock()

    # Maintenance keeps the node's data. lock-b stays active until it hands the role back.
    assert "lock-b:7420 is active" in site.run(steps(page, "stop-and-start"))
    site.run("ready lock-a")
    site.wait_for_status(r"lock-b:7420 +active .* lock-a:7420,lock-c:7420")
    assert "preemption: suspended" in site.run("fairlock status")
    assert "lock-a:7420 is active" in site.run(steps(page, "hand-back"))
    site.check_recovered(token)
    assert "preemption: suspended" not in site.run("fairlock status")

    # A new disk loses the data.
    erase = "ssh root@lock-a 'rm -r /var/lib/fairlock/*'"
    script = steps(page, "stop-and-start").replace("# Do the work.", erase)
    assert erase in script, "the runbook no longer has the placeholder"
    site.run(script)
    if mode == "raft":
        check_followers(site.run(steps(page, "add")), "lock-a")
    site.run(steps(page, "hand-back"))
    site.check_recovered(token)

    # Another host takes the place of lock-c.
    site.add("lock-d")
    output = site.run(steps(page, f"{mode}-address"))
    site.check_recovered(token, ["lock-a", "lock-b", "lock-d"])
    if mode == "raft":
        check_followers(output, "lock-d")
        site.wait_for_status("3 of 3 voters synced")
    site.run(f"fairlock release held {token}")


def test_recovery_from_a_lost_majority_keeps_locks(site):
    page = "runbooks/lost-majority"
    token = site.hold_lock()
    site.add("lock-b", "lock-c")  # Empty hosts replace two of the three.

    preview = site.run(steps(page, "stop", "choose"))
    assert re.search(r"last entry: +Raft term \d+, index \d+", preview)
    assert "Recovered" in site.run(steps(page, "recover", "start"))
    site.wait_for_status("1 of 1 voters synced")

    check_followers(site.run(steps(page, "add")), "lock-b", "lock-c")
    site.check_recovered(token)
    site.wait_for_status("3 of 3 voters synced")


def test_new_addresses_for_all_nodes_keep_locks(site: Site) -> None:
    page = "runbooks/lost-majority"
    renames = {"lock-a": "lock-d", "lock-b": "lock-e", "lock-c": "lock-f"}
    token = site.hold_lock()
    site.add(*renames.values())

    # Steps 1 and 2 apply to every node. The leader, lock-a, stops last and so has every change.
    for host in reversed(renames):
        assert "last entry" in site.run(steps(page, "stop", "choose").replace("lock-a", host))
    site.run(steps(page, "move"))

    script = steps(page, "recover") + "setup lock-d\nready lock-d\n" + steps(page, "add")
    for old, new in renames.items():
        script = script.replace(old, new)
    check_followers(site.run(script), "lock-e", "lock-f")
    site.check_recovered(token, list(renames.values()))


@BOTH_MODES
def test_tokens_pass_the_fences_after_losing_everything(site: Site, mode: str) -> None:
    page = "runbooks/lost-everything"
    recovery = steps("runbooks/lost-majority", "stop", "choose", "recover", "start", "add")
    ordinary_token = site.hold_lock()

    # A recovery puts the old cluster's tokens an hour ahead of the clock.
    site.run(steps(page, "raise-raft") + recovery)
    highest = int(site.run("fairlock acquire report"))

    # Empty hosts replace all three. The new cluster has no locks.
    site.add("lock-a", "lock-b", "lock-c")
    site.run(f"""sed -i 's/"raft"/"{mode}"/' fairlock.toml""")
    site.run(steps(page, "start"))
    site.wait_for_status(rf"lock-a:7420 +active +{VERSION} +\d+ +0 ")

    # The clock suffices to pass an ordinary token, but not the highest one.
    assert "tokens are higher" in site.run(f"highest={ordinary_token}\n" + steps(page, "check"))
    check = f"highest={highest}\n" + steps(page, "check")
    with pytest.raises(subprocess.CalledProcessError):
        site.run(check)

    if mode == "raft":
        site.run(steps(page, "raise-raft") + recovery)
    else:
        site.run(f"highest={highest}\n" + steps(page, "raise-priority"))
        site.run(steps("runbooks/change-mode", "raise-term"))
    assert "tokens are higher" in site.run(check)

    # The tokens stay higher on the next active node.
    site.run("ready lock-b && fairlock handoff lock-b:7420")
    assert site.hold_lock() > highest


def test_mode_changes_keep_tokens_increasing(site):
    page = "runbooks/change-mode"

    # The guide installs a Raft cluster, so first change to priority mode.
    site.run(steps(page, *TO_PRIORITY))
    token = site.hold_lock()

    # A repeated step must leave the files of running nodes, which the conversion needs.
    site.run(steps(page, "start-priority"))

    # Locks survive the change to Raft mode.
    preview = site.run(steps(page, "stop", "preview"))
    assert re.search(r"held keys: +1\n[\s\S]*`--node lock-a:7420 --yes`", preview)
    assert "Recovered" in site.run(steps(page, "convert", "start-raft"))
    site.wait_for_status("1 of 1 voters synced")

    check_followers(site.run(steps(page, "add")), "lock-b", "lock-c")
    site.check_recovered(token)
    assert "3 of 3 voters" in site.run("fairlock status")

    # The conversion has moved the term an hour ahead, so the way back has to raise it.
    raft_token = int(site.run("fairlock acquire other"))
    assert raft_token > token

    # Each step runs in a new shell, as it might after the wait for the leases.
    site.run(steps(page, "to-priority"))
    site.run(steps(page, "start-priority"))
    assert re.search(r"role=active[\s\S]*term raised", site.run(steps(page, "raise-term")))

    # Locks do not survive this direction, so the same key can be acquired again.
    priority_token = site.hold_lock()
    assert priority_token > raft_token
