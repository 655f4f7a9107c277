"""Runs an instrumented server under the common workloads, for profile-guided optimization.

The compiler optimizes code that does not run here for size.

Usage: server.py SERVER. Writes files to the current directory, and needs the openssl command.
"""

import contextlib
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

SERVER = sys.argv[1]
ENVIRONMENT = {name: value for name, value in os.environ.items() if "FAIRLOCK_" not in name}
MODES = ["", " mode=shared", " limit=64", " limit=64 weight=2", " value=leader campaign=1"]
# A client's tags are random, so most have 19 digits.
FIRST_TAG = 1 << 60
TIMEOUT = 120


def fairlock(*arguments, **options):
    options |= {"env": ENVIRONMENT, "text": True, "timeout": TIMEOUT}
    return subprocess.check_output([SERVER, *arguments], **options)


def bench(address, *options):
    fairlock("bench", "--servers", address, "--seconds=1", "--count=10000", *options)


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets]


@contextlib.contextmanager
def node(address, *options):
    """Runs a node. The same address gets the same data directory."""
    command = [SERVER, "serve", "--data-dir", address, *options]
    log = Path(f"{address}.log")

    with (
        log.open("w") as stderr,
        subprocess.Popen(
            command, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=stderr
        ) as process,
    ):
        try:
            ready = process.stdout.readline()
            assert ready, log.read_text()
            yield

            process.terminate()
            # A process writes its profile only if it exits normally.
            status = process.wait(TIMEOUT)
            assert status == 0, log.read_text()
        finally:
            process.kill()


@contextlib.contextmanager
def cluster(addresses, mode):
    """Yields the address of the active node, once all other nodes are its standbys."""
    options = ["--peers", ",".join(addresses), "--cluster-mode", mode]
    with contextlib.ExitStack() as stack:
        for address in addresses:
            stack.enter_context(node(address, "--node", address, *options))

        # In priority mode, another node can be active until the first one preempts it.
        candidates = addresses if mode == "raft" else addresses[:1]
        yield wait_for_active(candidates, standbys=len(addresses) - 1)


def wait_for_active(candidates, standbys):
    """Returns the first candidate that is active with that many standbys, once there is one."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        active = [address for address in candidates if has_standbys(address, standbys)]
        if active:
            return active[0]

        assert time.monotonic() < deadline, f"none of {candidates} is active"
        time.sleep(0.1)


def has_standbys(address, count):
    with connect(address) as exchange:
        standbys = re.search(r" role=active .* standbys=(\S+)", exchange(["S"])[0])
    return bool(standbys) and standbys[1].count(":") == count


@contextlib.contextmanager
def connect(address):
    """Yields a function that pipelines requests and returns their replies."""
    with socket.create_connection(address.split(":"), TIMEOUT) as connection:
        reader = connection.makefile()

        def exchange(requests):
            connection.sendall("".join(line + "\n" for line in requests).encode())
            replies = [reader.readline() for _ in requests]
            assert all(line[0] in "SHAKIR" and "stale" not in line for line in replies), replies
            return replies

        with reader:
            yield exchange


def use_every_mode(address, rounds):
    """Acquires, renews, inspects and releases locks, as a client library does."""
    with connect(address) as exchange:
        exchange([f"H 1 id={os.urandom(16).hex()} name=training"])

        for number in range(rounds):
            mode = MODES[number % len(MODES)]
            holders = 8 if "shared" in mode or "limit" in mode else 1
            ids = range(number * 64, number * 64 + 64)
            grants = exchange([f"A key:{n // holders} 30 0{mode} #{FIRST_TAG + n}" for n in ids])

            # The fields of a grant are `A`, the key, the token and the tag.
            for request in ["K {1} {2} 30 {3}", "I {1} {3}", "R {1} {2} {3}"]:
                exchange([request.format(*grant.split()) for grant in grants])


def use_lock_sets(address, rounds):
    """Acquires free sets with chained requests, and releases them."""
    with connect(address) as exchange:
        exchange([f"H 1 id={os.urandom(16).hex()} name=training"])

        for number in range(rounds):
            first, *later = range(FIRST_TAG + number * 64, FIRST_TAG + number * 64 + 64)
            chain = [f"A set:{tag} 30 0 if_granted={tag - 1} #{tag}" for tag in later]
            grants = exchange([f"A set:{first} 30 0 #{first}", *chain])
            exchange(["R {1} {2} {3}".format(*grant.split()) for grant in grants])


def train_single_node():
    [address] = free_addresses(1)
    with node(address, "--listen", address):
        bench(address)
        bench(address, "--workload=pipelined,held", "--key-bytes=45")
        bench(address, "--workload=pipelined", "--key-bytes=200")
        use_every_mode(address, 1000)
        use_lock_sets(address, 200)


def train_tls_and_passwords():
    request = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=training"
    extensions = ["-addext=subjectAltName=IP:127.0.0.1", "-addext=basicConstraints=CA:FALSE"]
    subprocess.run(["openssl", *request.split(), *extensions], check=True, capture_output=True)

    password = os.urandom(16).hex()
    user = '[[user]]\nname = "u"\nkey_prefixes = [""]\n'
    Path("users").write_text(user + fairlock("hash-secret", input=password))
    Path("secret").write_text(f"u:{password}")

    [address] = free_addresses(1)
    options = ["--tls-cert=cert.pem", "--tls-key=key.pem", "--users-file=users"]
    with node(address, "--listen", address, *options):
        credentials = ["--ca-file=cert.pem", "--secret-file=secret"]
        bench(address, "--workload=single,connections,pipelined", *credentials)


def train_cluster(mode):
    addresses = free_addresses(3)
    with cluster(addresses, mode) as address:
        bench(address, "--workload=single,connections,pipelined,hot-key")
        use_every_mode(address, 200)

        with connect(address) as exchange:
            for batch in range(100):
                exchange([f"A held:{batch}:{number} 600 0" for number in range(500)])

    # The held locks are recovered from the journal, and sent to the standbys.
    with cluster(addresses, mode):
        pass


train_single_node()
train_tls_and_passwords()
train_cluster("priority")
train_cluster("raft")
