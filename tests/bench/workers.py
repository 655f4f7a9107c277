"""Runs the programs in clients/, each of which measures the lock libraries of one language.

A program takes the arguments `LIBRARY HOST:PORT`. It stays up between rounds, so that it warms up
only once, and reads one command from each line of its input:

    pairs TASKS SECONDS     each task acquires and releases new keys, and times each pair
    contend TASKS SECONDS   each task holds the same key for 1 ms at a time, and times each wait

The reply has two lines: the elapsed seconds, and a JSON array of microseconds for each task.
"""

import json
import math
import subprocess
import sys
from typing import NamedTuple

from builds import CLIENTS, Build, java_libraries
from systems import ENVIRONMENT, BenchmarkError, settle, spawn

CONTENDERS = 8
# In seconds, and empirical. The JIT compilers of Node.js and Java need this long to optimize.
WARM_UP = {"python": 0.2, "node": 1, "go": 0.2, "java": 12}


class Reply(NamedTuple):
    """The combined replies of all processes to one command."""

    elapsed_seconds: float
    # A list of microseconds for each task.
    micros: list


def java_command(build: Build, main_class: str) -> list[str]:
    return [
        *("java", "-cp", f"{build.java_path}:{java_libraries()}"),
        "--enable-native-access=ALL-UNNAMED",
        f"-Dfairlock.native.path={build.java_library}",
        *("-Dorg.slf4j.simpleLogger.defaultLogLevel=error", main_class),
    ]


def client_environment(build: Build) -> dict[str, str]:
    """Returns the variables with which Python and Node.js find the libraries."""
    node_path = f"{build.node_path}:{ENVIRONMENT['NODE_PATH']}"
    return ENVIRONMENT | {"PYTHONPATH": str(build.python_path), "NODE_PATH": node_path}


class Workers:
    """Processes that use one library. As a context manager, it starts and stops them."""

    def __init__(self, build, language, library, system, count=1):
        self.build = build
        self.language = language
        self.library = library
        self.system = system
        self.count = count
        self.processes = []

    def command(self):
        if self.language == "java":
            return java_command(self.build, "Client")
        return {
            "python": [sys.executable, CLIENTS / "client.py"],
            "node": ["node", CLIENTS / "client.cjs"],
            "go": [self.build.go_client],
        }[self.language]

    def __enter__(self):
        command = [*self.command(), self.library, self.system.leader().address]
        env = client_environment(self.build)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.processes = [spawn(command, env=env, **pipes) for _ in range(self.count)]
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.wait()

    def run(self, workload, tasks, seconds):
        """Divides the tasks among the processes, and returns their `Reply`."""
        try:
            for process in self.processes:
                print(workload, tasks // self.count, seconds, file=process.stdin, flush=True)

            elapsed = []
            for process in self.processes:
                elapsed.append(float(process.stdout.readline()))

            # Parse the long lines only now, so that this takes no CPU time from a measurement.
            micros = []
            for process in self.processes:
                micros += json.loads(process.stdout.readline())
        except (OSError, ValueError) as error:
            raise BenchmarkError(f"the {self.language} client of {self.library} failed") from error

        settle(self.processes + self.system.processes)
        return Reply(max(elapsed), micros)

    def pairs(self, tasks, seconds):
        reply = self.run("pairs", tasks, seconds)
        pairs = sum(len(task) for task in reply.micros)
        return {"rate": pairs / reply.elapsed_seconds} | percentiles(reply.micros)

    def contend(self, seconds):
        reply = self.run("contend", CONTENDERS, seconds)
        grants = [len(task) for task in reply.micros]
        # Each contender completes its last wait after the round, so that grant does not count.
        rate = (sum(grants) - CONTENDERS) / seconds
        return {"rate": rate, "spread": max(grants) / min(grants)} | percentiles(reply.micros)


def percentiles(micros):
    """Returns the nearest-rank percentiles of all tasks together."""
    values = sorted(value for task in micros for value in task)
    ranks = {"p50": 0.5, "p99": 0.99, "max": 1}
    return {name: values[math.ceil(rank * len(values)) - 1] for name, rank in ranks.items()}
