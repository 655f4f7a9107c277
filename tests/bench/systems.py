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

from builds import java_libraries

HOST = "127.0.0.1"
START_TIMEOUT = 60
# Clients and servers read their settings from these variables.
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("FAIRLOCK_", "ETCD_"))}
CORES = sorted(os.sched_getaffinity(0))
# The first core handles most interrupts, so the server gets the last.
SERVER_CORE = CORES[-1]
LOAD_CORE = CORES[0]


class BenchmarkError(Exception):
    pass


def spawn(command, core=None, env=ENVIRONMENT, **options):
    pin = None if core is None else lambda: os.sched_setaffinity(0, [core])
    return subprocess.Popen(list(map(str, command)), env=env, preexec_fn=pin, **options)


def cpu_seconds(process):
    # The clock ID that clock_getcpuclockid(3) returns. It is finer than the ticks in procfs.
    return time.clock_gettime(~process.pid << 3 | 2)


def settle(processes):
    """Waits for background work, such as a compaction, that would slow the next measurement."""
    # Idle means less than a fifth of a core over 30 ms. Give up after about 15 s.
    for _ in range(500):
        before = sum(map(cpu_seconds, processes))
        time.sleep(0.03)
        if sum(map(cpu_seconds, processes)) - before < 0.006:
            return


def proc_field(process, file, name):
    text = Path(f"/proc/{process.pid}/{file}").read_text()
    return int(re.search(rf"^{name}:\s*(\d+)", text, re.M)[1])


def free_addresses(count):
    listeners = [socket.create_server((HOST, 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return [f"{HOST}:{port}" for port in ports]


def request(address, line):
    with socket.create_connection(address.split(":"), timeout=5) as connection:
        connection.sendall(line.encode() + b"\n")
        return connection.makefile().readline()


class System:
    """A server or a cluster. As a context manager, it runs with an empty data directory."""

    protocol = None
    log_files = None
    user = None
    stop_signal = signal.SIGKILL
    # Not /tmp, which may be in memory and would make fsync free.
    parent_directory = os.environ["CARGO_TARGET_DIR"]

    def __init__(self, size=1, cores=(SERVER_CORE,)):
        self.size = size
        self.cores = cores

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
                with open(self.directory / f"log-{index}", "w") as log:
                    options = {
                        "cwd": self.directory,
                        "stdout": log,
                        "stderr": log,
                        "user": self.user,
                    }
                    self.processes.append(spawn(self.command(index), self.cores[index], **options))
            self.leader()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.send_signal(self.stop_signal)
            process.wait()
        shutil.rmtree(self.directory)

    def leader(self):
        """Waits until a node serves requests, and returns its address and process."""
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            nodes = zip(self.addresses, self.processes, strict=False)
            for index, (address, process) in enumerate(nodes):
                if process.poll() is not None or time.monotonic() > deadline:
                    log = (self.directory / f"log-{index}").read_text()[-2000:]
                    raise BenchmarkError(f"{process.args[0]} is not serving:\n{log}")
                try:
                    if self.is_serving(address):
                        return address, process
                except OSError:
                    pass
            time.sleep(0.02)

    def log_bytes(self):
        """Returns the size of the newest file of a single node's log."""
        return max(self.directory.glob(self.log_files)).stat().st_size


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
        options = cluster if self.size > 1 else ["--listen", address]
        return [self.build.server, "serve", "--data-dir", index, *options, *self.arguments]

    def is_serving(self, address):
        # In priority mode, another node can be active until the first one preempts it.
        if "raft" not in self.arguments and address != self.addresses[0]:
            return False
        status = request(address, "S")
        # A cluster would be faster without one of its standbys.
        standbys = re.search(r" role=active .* standbys=(\S+)", status)
        return bool(standbys) and standbys[1].count(":") == self.size - 1


class Callgrind(Fairlock):
    """A fairlock server whose instructions are counted."""

    def command(self, index):
        valgrind = ["valgrind", "--tool=callgrind", "--callgrind-out-file=profile"]
        return [*valgrind, *super().command(index)]

    def stop_and_count(self):
        """Returns the number of instructions that all threads have executed in user space."""
        [process] = self.processes
        process.terminate()
        if status := process.wait():
            raise BenchmarkError(f"the server exited with status {status} under callgrind")
        profile = (self.directory / "profile").read_text()
        return int(re.search(r"^totals: (\d+)", profile, re.M)[1])


class Redis(System):
    protocol = "redis"
    program = os.environ["REDIS_SERVER"]
    arguments = ()

    def command(self, index):
        port = self.addresses[index].split(":")[1]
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
        connection = HTTPConnection(address, timeout=5)
        connection.request("GET", "/metrics", headers={"Connection": "close"})
        return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()


class ZooKeeper(System):
    def command(self, index):
        data = self.directory / str(index)
        data.mkdir()
        (data / "myid").write_text(str(index))
        settings = {
            "dataDir": data,
            "clientPortAddress": HOST,
            "clientPort": self.addresses[index].split(":")[1],
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "mntr",
            # These have no defaults. The values are those of ZooKeeper's sample configuration.
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 5,
        }

        for n, address in enumerate(self.peer_addresses):
            settings[f"server.{n}"] = f"{address}:{self.election_addresses[n].split(':')[1]}"
        config = data / "zoo.cfg"
        config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-cp", java_libraries(), main, config]

    def is_serving(self, address):
        with socket.create_connection(address.split(":"), timeout=5) as connection:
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
        path = shutil.which(name) or max(
            Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=0
        )
        if not path:
            raise BenchmarkError("PostgreSQL is not installed")
        return path

    def command(self, index):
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

        port = self.addresses[index].split(":")[1]
        return [self.program("postgres"), "-D", "data", "-h", HOST, "-p", port, "-k", ""]

    def is_serving(self, address):
        command = [self.program("pg_isready"), "-qd", f"postgresql://postgres@{address}"]
        return subprocess.run(command).returncode == 0


class Proxy(System):
    """Delays the requests to a running server."""

    def __init__(self, generator, server, micros):
        super().__init__(cores=[None])
        self.generator = generator
        self.server = server
        self.micros = micros
        self.protocol = server.protocol

    def command(self, index):
        target = self.server.leader()[0]
        return [self.generator, "delay", self.addresses[index], target, self.micros]

    def is_serving(self, address):
        socket.create_connection(address.split(":"), timeout=5).close()
        return True
