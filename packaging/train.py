"""Runs an instrumented server under every common workload, for profile-guided optimization.

The compiler optimizes code that does not run here for size.

Usage: train.py SERVER. Needs the openssl command.
"""

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time

SERVER = os.path.abspath(sys.argv[1])
ENVIRONMENT = {name: value for name, value in os.environ.items() if "FAIRLOCK_" not in name}
MODES = ["", " mode=shared", " limit=64", " limit=64 weight=2", " value=leader campaign=1"]


def fairlock(*arguments):
    return subprocess.run([SERVER, *arguments], env=ENVIRONMENT, capture_output=True, text=True)


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets]


@contextlib.contextmanager
def cluster(size, server_options=(), client_options=()):
    """Yields the address of the active node."""
    addresses, nodes = free_addresses(size), []
    try:
        for address in addresses:
            command = [SERVER, "serve", "--node", address, "--peers", ",".join(addresses)]
            command += ["--data-dir", tempfile.mkdtemp(dir="."), *server_options]
            options = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            nodes.append(subprocess.Popen(command, env=ENVIRONMENT, **options))
        for node in nodes:
            assert node.stdout.readline(), f"{node.args} did not start"
        yield find_active(addresses, client_options)
    finally:
        # A process writes its profile only if it exits normally.
        for node in reversed(nodes):
            node.terminate()
            node.wait()


def find_active(addresses, options):
    # Priority mode may hand off once more after the first election.
    time.sleep(2)
    probe = ["bench", "--workload=single", "--seconds=0.01", *options]
    for address in addresses * 30:
        if fairlock(*probe, "--servers", address).returncode == 0:
            return address
        time.sleep(0.2)
    sys.exit(f"none of {addresses} is active")


def bench(address, *options):
    result = fairlock("bench", "--servers", address, "--seconds=1", "--count=10000", *options)
    assert result.returncode == 0, result.stderr


def use_every_mode(address, rounds):
    """Acquires, renews, inspects and releases pipelined locks, as a client library does."""
    with socket.create_connection(address.split(":"), timeout=30) as connection:
        replies = connection.makefile()

        def exchange(lines):
            connection.sendall("".join(line + "\n" for line in lines).encode())
            fields = [replies.readline().split() for _ in lines]
            assert all(reply[0] in "HAKIR" for reply in fields), fields
            return fields

        exchange([f"H 1 id={os.urandom(16).hex()} name=training"])
        for number in range(rounds):
            mode = MODES[number % len(MODES)]
            holders = 8 if "shared" in mode or "limit" in mode else 1
            tags = range(number * 64 + 1, number * 64 + 65)
            grants = exchange([f"A key:{tag // holders} 30 0{mode} #{tag}" for tag in tags])
            for request in ["K {1} {2} 30 {3}", "I {1} {3}", "R {1} {2} {3}"]:
                exchange([request.format(*grant) for grant in grants])


def train():
    with cluster(1) as address:
        bench(address)
        bench(address, "--workload=pipelined,held", "--key-bytes=45")
        bench(address, "--workload=pipelined", "--key-bytes=200")
        use_every_mode(address, 1000)

    request = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=training"
    extensions = ["-addext=subjectAltName=IP:127.0.0.1", "-addext=basicConstraints=CA:FALSE"]
    subprocess.run(["openssl", *request.split(), *extensions], check=True, capture_output=True)
    trust = ["--ca-file=cert.pem"]
    with cluster(1, ["--tls-cert=cert.pem", "--tls-key=key.pem"], trust) as address:
        bench(address, "--workload=single,connections,pipelined", *trust)

    for mode in ["priority", "raft"]:
        with cluster(3, ["--cluster-mode", mode]) as address:
            bench(address, "--workload=single,connections,pipelined,hot-key")
            use_every_mode(address, 200)


with tempfile.TemporaryDirectory() as directory:
    previous = os.getcwd()
    os.chdir(directory)
    try:
        train()
    finally:
        os.chdir(previous)
