"""Takes samples in interleaved rounds. A sample is a dictionary of metrics."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from systems import LOAD_CORE, BenchmarkError, cpu_seconds, proc_field, settle, spawn

ATTEMPTS = 3


class Samples(list):
    """One sample for each round."""

    def values(self, metric):
        return [sample[metric] for sample in self]

    def median(self, metric):
        return median(self.values(metric))

    def ratios(self, other, metric="rate"):
        """Compares within each round, which cancels drift in the machine's speed."""
        return [a / b for a, b in zip(self.values(metric), other.values(metric), strict=True)]


@dataclass
class Bench:
    # By column heading: "fairlock", and optionally "Baseline".
    builds: dict
    generator: Path
    languages: list
    rounds: int
    seconds: float
    quick: bool

    def size(self, count):
        """Scales a count down for a quick run."""
        return max(count // 1000, 1) if self.quick else count

    def interleave(self, label, subjects, take_sample):
        """Returns the `Samples` of each subject, by name. Each round starts with another one."""
        results = {name: Samples() for name in subjects}
        order = list(subjects)
        for _ in range(self.rounds):
            for name in order:
                sample = retry(take_sample, subjects[name])
                results[name].append(sample)
                values = " ".join(f"{key}={value:.6g}" for key, value in sample.items() if value)
                print(f"{label}, {name}: {values}", file=sys.stderr)
            order.append(order.pop(0))
        return results

    def load(self, system, workload, core=LOAD_CORE, **options):
        """Runs a workload against the system's leader. CPU use is a fraction of one core."""
        address, server = system.leader()
        command = [self.generator, "run", system.protocol, address, workload]
        for name, value in {"seconds": self.seconds, **options}.items():
            command += ["--" + name.replace("_", "-"), value]

        with spawn(command, core, stdout=subprocess.PIPE, text=True) as generator:

            def counters_at_next_line():
                generator.stdout.readline()
                return time.monotonic(), cpu_seconds(server), cpu_seconds(generator)

            # The generator prints a line before and after its measurement.
            start = counters_at_next_line()
            stop = counters_at_next_line()
            rss = proc_field(server, "status", "VmRSS") * 1024 if server.poll() is None else 0
            output = generator.stdout.read()
        if generator.returncode != 0:
            raise BenchmarkError(f"the workload {workload} failed against {server.args[0]}")
        settle(system.processes)

        sample = json.loads(output)
        seconds, server_cpu, generator_cpu = (b - a for a, b in zip(start, stop, strict=True))
        return sample | {
            "server_cpu": server_cpu / seconds,
            "generator_cpu": generator_cpu / seconds,
            "cpu_per_pair": server_cpu / sample["pairs"] * 1e6,
            "rss": rss,
        }


def retry(take_sample, subject):
    """Repeats a failed sample, because one slow fsync can cause an election."""
    for _ in range(ATTEMPTS - 1):
        try:
            return take_sample(subject)
        except BenchmarkError as error:
            print(f"warning: repeating a sample: {error}", file=sys.stderr)
    return take_sample(subject)
