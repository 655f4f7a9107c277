"""Takes samples in interleaved rounds. A sample is a dictionary of metrics."""

import json
import subprocess
import sys
import time
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from systems import LOAD_CORE, BenchmarkError, cpu_seconds, rss_bytes, settle, spawn

# A sample that fails this many times in a row fails its section.
ATTEMPTS = 3
# A quick run divides the numbers of keys, connections and so on by this.
QUICK_DIVISOR = 1000


class Samples(list):
    """One sample for each round."""

    def values(self, metric):
        return [sample[metric] for sample in self]

    def median(self, metric):
        return median(self.values(metric))

    def ratios(self, other, metric="rate"):
        """Compares within each round, which cancels drift in the machine's speed."""
        return [a / b for a, b in zip(self.values(metric), other.values(metric), strict=True)]


@dataclass(frozen=True)
class Clocks:
    """The real time, and the CPU time of the server and of the load generator, in seconds."""

    real: float
    server: float
    generator: float

    @classmethod
    def read(cls, server, generator):
        return cls(time.monotonic(), cpu_seconds(server), cpu_seconds(generator))


@dataclass
class Bench:
    """The programs and settings of one run."""

    # By column heading: "fairlock", and optionally "Baseline".
    builds: dict
    generator: Path
    languages: list
    rounds: int
    seconds: float
    quick: bool
    # The numbers of keys, holders or users in the `features` section.
    sizes: list[int]
    # Multiplies the sizes of the `targets` section.
    scale: float

    def size(self, count):
        """Scales a count down for a quick run."""
        return max(count // QUICK_DIVISOR, 1) if self.quick else count

    def interleave(self, label, subjects, take_sample):
        """Returns the `Samples` of each subject, by name. The subjects take turns to go first."""
        results = {name: Samples() for name in subjects}
        order = deque(subjects)
        for _ in range(self.rounds):
            for name in order:
                sample = retry(take_sample, subjects[name])
                results[name].append(sample)
                log_sample(f"{label}, {name}", sample)
            order.rotate(-1)
        return results

    def load(self, system, workload, core=LOAD_CORE, protocol=None, **options):
        """Runs a workload against the system's leader, and returns a sample.

        `protocol` replaces that of the system, and `options` become options of the generator. In
        the sample, `server_cpu` and `generator_cpu` are fractions of one core, `cpu_per_pair` is in
        microseconds, and `rss` is in bytes.
        """
        leader = system.leader()
        server = leader.process
        command = [self.generator, "run", protocol or system.protocol, leader.address, workload]
        for name, value in {"seconds": self.seconds, **options}.items():
            command += ["--" + name.replace("_", "-"), value]

        with spawn(command, core, stdout=subprocess.PIPE, text=True) as generator:
            # The generator prints a line before and after its measurement.
            generator.stdout.readline()
            start = Clocks.read(server, generator)
            generator.stdout.readline()
            stop = Clocks.read(server, generator)

            # If the server has died, the generator's failure is reported below.
            rss = rss_bytes(server) if server.poll() is None else 0
            output = generator.stdout.read()

        if generator.returncode != 0:
            raise BenchmarkError(f"the workload {workload} failed against {server.args[0]}")
        settle(system.processes)

        sample = json.loads(output)
        seconds = stop.real - start.real
        server_seconds = stop.server - start.server
        generator_seconds = stop.generator - start.generator
        return sample | {
            "server_cpu": server_seconds / seconds,
            "generator_cpu": generator_seconds / seconds,
            "cpu_per_pair": server_seconds / sample["pairs"] * 1e6,
            "rss": rss,
        }


def log_sample(label, sample):
    # A metric that does not apply to the workload is zero or None.
    values = " ".join(f"{metric}={value:.6g}" for metric, value in sample.items() if value)
    print(f"{label}: {values}", file=sys.stderr)


def retry(take_sample, subject):
    """Repeats a failed sample, because one slow fsync can cause an election."""
    for _ in range(ATTEMPTS - 1):
        try:
            return take_sample(subject)
        except BenchmarkError as error:
            print(f"warning: repeating a sample: {error}", file=sys.stderr)
    return take_sample(subject)
