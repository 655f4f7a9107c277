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

from builds import CLIENTS, java_libraries
from systems import ENVIRONMENT, BenchmarkError, settle, spawn

CONTENDERS = 8
# In seconds. The compilers of Node.js and Java need this long to optimize.
WARM_UP = {"python": 0.2, "node": 1, "go": 0.2, "java": 12}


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
            return [
                *("java", "-cp", f"{self.build.java_path}:{java_libraries()}"),
                f"-Dfairlock.native.path={self.build.java_library}",
                *("-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Client"),
            ]
        return {
            "python": [sys.executable, CLIENTS / "client.py"],
            "node": ["node", CLIENTS / "client.cjs"],
            "go": [self.build.go_client],
        }[self.language]

    def __enter__(self):
        command = [*self.command(), self.library, self.system.leader()[0]]
        node_path = f"{self.build.node_path}:{ENVIRONMENT['NODE_PATH']}"
        env = ENVIRONMENT | {"PYTHONPATH": self.build.python_path, "NODE_PATH": node_path}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.processes = [spawn(command, env=env, **pipes) for _ in range(self.count)]
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.wait()

    def run(self, workload, tasks, seconds):
        """Returns the elapsed seconds, and the microseconds of each task."""
        try:
            for process in self.processes:
                print(workload, tasks // self.count, seconds, file=process.stdin, flush=True)
            elapsed = max(float(process.stdout.readline()) for process in self.processes)
            micros = [task for p in self.processes for task in json.loads(p.stdout.readline())]
        except (OSError, ValueError) as error:
            raise BenchmarkError(f"the {self.language} client of {self.library} failed") from error
        settle(self.processes + self.system.processes)
        return elapsed, micros

    def pairs(self, tasks, seconds):
        elapsed, micros = self.run("pairs", tasks, seconds)
        return {"rate": sum(map(len, micros)) / elapsed} | percentiles(micros)

    def contend(self, seconds):
        _, micros = self.run("contend", CONTENDERS, seconds)
        grants = list(map(len, micros))
        # Each contender's last turn ends after the round, which is how its last wait gets measured.
        rate = (sum(grants) - CONTENDERS) / seconds
        return {"rate": rate, "spread": max(grants) / min(grants)} | percentiles(micros)


def percentiles(lists):
    values = sorted(value for values in lists for value in values)
    ranks = {"p50": 0.5, "p99": 0.99, "max": 1}
    return {name: values[math.ceil(rank * len(values)) - 1] for name, rank in ranks.items()}
