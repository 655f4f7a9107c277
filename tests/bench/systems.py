"""Starts the systems under test, and reads their resource use."""

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

from builds import java_libraries

HOST = "127.0.0.1"
# In seconds. The timeouts are generous, and only end a wait for a broken server.
START_TIMEOUT = 60
PROBE_TIMEOUT = 5
PROBE_INTERVAL = 0.02
# Empirical: processes count as idle if they use less than this fraction of a core for one interval.
IDLE_LOAD = 0.2
IDLE_INTERVAL = 0.03
SETTLE_TIMEOUT = 15
# How much of a server's output an error quotes.
LOG_TAIL_CHARACTERS = 2000
# Omits the variables from which fairlock and etcd would read settings.
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("FAIRLOCK_", "ETCD_"))}
CORES = sorted(os.sched_getaffinity(0))
# The first core handles most interrupts, so the server gets the last.
SERVER_CORE = CORES[-1]
LOAD_CORE = CORES[0]


class BenchmarkError(Exception):
    pass


class Node(NamedTuple):
    address: str
    process: subprocess.Popen


def spawn(command, core=None, env=ENVIRONMENT, **options):
    """Starts a process, and pins it to `core` unless that is None."""
    pin = None if core is None else lambda: os.sched_setaffinity(0, [core])
    return subprocess.Popen(list(map(str, command)), env=env, preexec_fn=pin, **options)


def cpu_seconds(process):
    # The clock ID that clock_getcpuclockid(3) returns. It is finer than the ticks in procfs.
    # Linux builds it from the process ID and the type of clock, in MAKE_PROCESS_CPUCLOCK.
    cpuclock_sched = 2
    return time.clock_gettime(~process.pid << 3 | cpuclock_sched)


def settle(processes):
    """Waits for background work, such as a compaction, that would slow the next measurement.

    Returns after `SETTLE_TIMEOUT` even if the processes are still busy.
    """
    deadline = time.monotonic() + SETTLE_TIMEOUT
    while time.monotonic() < deadline:
        before = sum(map(cpu_seconds, processes))
        time.sleep(IDLE_INTERVAL)
        used = sum(map(cpu_seconds, processes)) - before
        if used < IDLE_LOAD * IDLE_INTERVAL:
            return


def rss_bytes(process, field="VmRSS"):
    """Returns the resident memory, or with `VmHWM` its peak. That of a zombie is zero."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    kibibytes = re.search(rf"^{field}:\s*(\d+)", status, re.M)
    return int(kibibytes[1]) * 1024 if kibibytes else 0


def written_bytes(process: subprocess.Popen) -> int:
    """Returns the number of bytes that a process has written to disk, in whole pages."""
    counters = Path(f"/proc/{process.pid}/io").read_text()
    return int(re.search(r"^write_bytes: (\d+)", counters, re.M)[1])


def free_addresses(count):
    listeners = [socket.create_server((HOST, 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return [f"{HOST}:{port}" for port in ports]


def port_of(address):
    return address.split(":")[1]


def connect(address):
    return socket.create_connection(address.split(":"), timeout=PROBE_TIMEOUT)


def request(address, line):
    with connect(address) as connection:
        connection.sendall(line.encode() + b"\n")
        return connection.makefile().readline()


class System:
    """A server or a cluster. As a context manager, it runs with an empty data directory."""

    # The load generator's name for the protocol, if it supports this system.
    protocol = None
    # A pattern for the files to which a single node appends its writes, if there are any.
    log_files = None
    # The user to run as, if not the current one.
    user = None
    stop_signal = signal.SIGKILL
    # Not /tmp, which may be in memory and would make fsync free.
    parent_directory = os.environ["CARGO_TARGET_DIR"]

    def __init__(self, size=1, cores=(SERVER_CORE,)):
        """`cores` has an entry for each node: the core to pin it to, or None."""
        self.size = size
        self.cores = cores

    def prepare(self, index):
        """Creates the files that a node needs before it starts."""

    def command(self, index):
        raise NotImplementedError

    def is_serving(self, address):
        raise NotImplementedError

    def __enter__(self):
        self.processes = []
        self.directory = Path(tempfile.mkdtemp("-bench", dir=self.parent_directory))

        # etcd needs a second address for its peers, and ZooKeeper also a third.
        addresses = free_addresses(3 * self.size)
        self.addresses = addresses[0::3]
        self.peer_addresses = addresses[1::3]
        self.election_addresses = addresses[2::3]

        try:
            for index in range(self.size):
                self.start_node(index)
            self.leader()  # Waits until the system is ready.
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.send_signal(self.stop_signal)
            process.wait()
        shutil.rmtree(self.directory)

    def start_node(self, index):
        self.prepare(index)
        with self.output_file(index).open("w") as output:
            process = spawn(
                self.command(index),
                self.cores[index],
                cwd=self.directory,
                stdout=output,
                stderr=output,
                user=self.user,
            )
        self.processes.append(process)

    def output_file(self, index):
        return self.directory / f"output-{index}"

    def leader(self):
        """Waits until a node serves requests, and returns that `Node`."""
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            for index, process in enumerate(self.processes):
                if process.poll() is not None or time.monotonic() > deadline:
                    tail = self.output_file(index).read_text()[-LOG_TAIL_CHARACTERS:]
                    raise BenchmarkError(f"{process.args[0]} is not serving:\n{tail}")

                address = self.addresses[index]
                try:
                    if self.is_serving(address):
                        return Node(address, process)
                except OSError:
                    pass  # The node is still starting.
            time.sleep(PROBE_INTERVAL)

    def log_bytes(self):
        """Returns the size of the newest file of a single node's log."""
        newest = max(self.directory.glob(self.log_files))
        return newest.stat().st_size


class Fairlock(System):
    protocol = "fairlock"
    log_files = "0/journal/*.log"

    def __init__(self, build, *arguments, **options):
        super().__init__(**options)
        self.build = build
        self.arguments = arguments

    def command(self, index):
        address = self.addresses[index]
        cluster = ["--node", address, "--peers", ",".join(self.addresses)]
        if "--cluster-mode" not in self.arguments:
            cluster += ["--cluster-mode", "priority"]
        options = cluster if self.size > 1 else ["--listen", address]
        # The data directory is named after the index, and relative to `self.directory`.
        return [self.build.server, "serve", "--data-dir", index, *options, *self.arguments]

    def is_serving(self, address):
        # In priority mode, another node can be active until the first one preempts it.
        if "raft" not in self.arguments and address != self.addresses[0]:
            return False

        status = request(address, "S")
        active = re.search(r" role=active .* standbys=(\S+)", status)
        if not active:
            return False

        # Wait for all standbys, because a cluster would be faster without one of them. The field
        # lists their addresses, each with one colon.
        standbys = active[1].count(":")
        return standbys == self.size - 1


class Callgrind(Fairlock):
    """A fairlock server whose instructions are counted."""

    def command(self, index):
        valgrind = ["valgrind", "--tool=callgrind", "--callgrind-out-file=profile"]
        return [*valgrind, *super().command(index)]

    def stop_and_count(self):
        """Returns the number of instructions that all threads have executed in user space."""
        [process] = self.processes
        process.terminate()
        status = process.wait()
        if status != 0:
            raise BenchmarkError(f"the server exited with status {status} under callgrind")

        profile = (self.directory / "profile").read_text()
        return int(re.search(r"^totals: (\d+)", profile, re.M)[1])


class Redis(System):
    protocol = "redis"
    program = os.environ["REDIS_SERVER"]
    arguments = ()

    def command(self, index):
        port = port_of(self.addresses[index])
        # The empty `--save` disables snapshots.
        return [self.program, "--bind", HOST, "--port", port, "--save", "", *self.arguments]

    def is_serving(self, address):
        return request(address, "PING") == "+PONG\n"


class RedisAof(Redis):
    # Like fairlock's journal by default, the file is written before each reply. It is fsynced in
    # the background once a second, which is Redis's default.
    arguments = ("--appendonly", "yes")
    log_files = "appendonlydir/*.incr.aof"
    # SIGKILL would leave behind a child that is rewriting the file.
    stop_signal = signal.SIGTERM


class ReplicatedRedis(Redis):
    """A primary and its replicas. The load generator confirms each grant with `WAIT 1`."""

    protocol = "redis-wait"

    def command(self, index):
        # The nodes would otherwise share their files.
        files = ["--dbfilename", f"{index}.rdb", "--appenddirname", f"log-{index}"]
        # The default delays the first sync by 5 s.
        sync = ["--repl-diskless-sync-delay", "0"]
        primary = ["--replicaof", *self.addresses[0].split(":")] if index > 0 else []
        return [*super().command(index), *files, *sync, *primary]

    def is_serving(self, address):
        return request(address, "WAIT 0 1") == f":{self.size - 1}\n"


class ReplicatedRedisAof(ReplicatedRedis, RedisAof):
    pass


class Etcd(System):
    protocol = "etcd"

    def command(self, index):
        client = f"http://{self.addresses[index]}"
        peer = f"http://{self.peer_addresses[index]}"
        cluster = (f"n{n}=http://{address}" for n, address in enumerate(self.peer_addresses))
        return [
            *("etcd", "--name", f"n{index}", "--initial-cluster", ",".join(cluster)),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        ]

    def is_serving(self, address):
        connection = HTTPConnection(address, timeout=PROBE_TIMEOUT)
        connection.request("GET", "/metrics", headers={"Connection": "close"})
        return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()


class ZooKeeper(System):
    def config_file(self, index):
        return self.directory / str(index) / "zoo.cfg"

    def prepare(self, index):
        data = self.directory / str(index)
        data.mkdir()
        (data / "myid").write_text(str(index))

        settings = {
            "dataDir": data,
            "clientPortAddress": HOST,
            "clientPort": port_of(self.addresses[index]),
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "mntr",
            # These have no defaults. The values are those of ZooKeeper's sample configuration.
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 5,
        }
        for n, address in enumerate(self.peer_addresses):
            settings[f"server.{n}"] = f"{address}:{port_of(self.election_addresses[n])}"

        config = "".join(f"{name}={value}\n" for name, value in settings.items())
        self.config_file(index).write_text(config)

    def command(self, index):
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-cp", java_libraries(), main, self.config_file(index)]

    def is_serving(self, address):
        with connect(address) as connection:
            # Only the leader reports its followers.
            connection.sendall(b"mntr")
            return f"zk_synced_followers\t{self.size - 1}\n" in connection.makefile().read()


class PostgreSQL(System):
    # It refuses to run as root, so another user must be able to reach its directory. Advisory
    # locks write nothing to disk.
    user = "nobody" if os.geteuid() == 0 else None
    parent_directory = None
    # SIGKILL would leak its shared memory.
    stop_signal = signal.SIGQUIT

    @staticmethod
    def program(name):
        path = shutil.which(name)
        if path:
            return path

        # Debian keeps the server's programs out of the PATH.
        versions = list(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
        if not versions:
            raise BenchmarkError("PostgreSQL is not installed")
        return max(versions)

    def prepare(self, index):
        shutil.chown(self.directory, self.user or os.geteuid())
        initdb = [
            self.program("initdb"),
            "--no-sync",
            "--auth=trust",
            "--username=postgres",
            "data",
        ]
        options = {"cwd": self.directory, "user": self.user, "stdout": subprocess.DEVNULL}
        subprocess.run(initdb, check=True, **options)

    def command(self, index):
        port = port_of(self.addresses[index])
        # The empty `-k` disables the Unix socket.
        return [self.program("postgres"), "-D", "data", "-h", HOST, "-p", port, "-k", ""]

    def is_serving(self, address):
        command = [self.program("pg_isready"), "-qd", f"postgresql://postgres@{address}"]
        return subprocess.run(command).returncode == 0


class Proxy(System):
    """Delays the requests to a running server: to its leader, or else to the address `target`."""

    def __init__(self, generator, server, micros, target=None):
        super().__init__(cores=[None])
        self.generator = generator
        self.server = server
        self.micros = micros
        self.target = target
        self.protocol = server.protocol

    def command(self, index):
        target = self.target or self.server.leader().address
        counter = self.peer_addresses[index]
        return [self.generator, "delay", self.addresses[index], counter, target, self.micros]

    def round_trips(self) -> int:
        """Returns the number of round trips so far, as src/delay.rs defines them."""
        with connect(self.peer_addresses[0]) as connection:
            return int(connection.makefile().readline())

    def is_serving(self, address):
        connect(address).close()
        return True
