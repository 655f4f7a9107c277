"""Compares fairlock with other lock servers and libraries, and measures how it scales.

Prints the tables of docs/performance.md, and logs every sample to standard error. The `contention`
section in all languages also rewrites docs/waits.svg. Use an idle Linux machine with at least two
cores. Building etcd needs Go, `instructions` needs valgrind, and `contention` needs PostgreSQL.

FAIRLOCK_PROFILE selects another Cargo profile than `release`. BUILD=no skips Cargo.
REDIS_SERVER selects another program than that of conda-forge.
"""

import argparse
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from builds import LANGUAGES, Build, build_generator, build_working_tree
from measure import Bench
from sections import SECTIONS
from systems import CORES, BenchmarkError, Redis

# In cores.
MAX_BACKGROUND_LOAD = 0.15


def parse_arguments():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        "tests/bench/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("sections", nargs="*", metavar="SECTION", help=f"{', '.join(SECTIONS)} (default: all)")
    add("--save", type=path, metavar="DIR", help="only build the working tree into a new directory")
    add("--build", type=path, metavar="DIR", help="measure a saved build, not the working tree")
    add(
        "--baseline", type=path, metavar="DIR", help="also measure a saved build, except in scaling"
    )
    add(
        "--languages",
        type=lambda text: text.split(","),
        default=list(LANGUAGES),
        metavar="LIST",
        help=f"clients to build and measure (default: {','.join(LANGUAGES)})",
    )
    add(
        "--packages",
        type=path,
        metavar="DIR",
        help="use the binaries of `packaging/build --out DIR`",
    )
    add("--generator", type=path, metavar="FILE", help="use a prebuilt fairlock-load")
    add("--rounds", type=int, help="samples per result (default: 5)")
    add(
        "--seconds", type=float, help="duration of most samples; the longer ones scale (default: 1)"
    )
    add("--quick", action="store_true", help="only check that everything runs; keeps the chart")
    options = parser.parse_intermixed_args()

    options.sections = options.sections or list(SECTIONS)
    for name in set(options.sections) - set(SECTIONS):
        parser.error(f"unknown section {name!r}")

    for name, full, quick in [("rounds", 5, 1), ("seconds", 1, 0.05)]:
        if getattr(options, name) is None:
            setattr(options, name, quick if options.quick else full)
        elif not getattr(options, name) > 0:
            parser.error(f"--{name} must be positive")

    if options.build and options.packages:
        parser.error("--build and --packages exclude each other")
    if options.save and options.save.exists():
        parser.error(f"{options.save} already exists")

    if not options.save and not {"clients", "network", "contention"} & set(options.sections):
        options.languages = []
    for language in options.languages:
        if language not in LANGUAGES:
            parser.error(f"unknown language {language!r}")
        for program in LANGUAGES[language]:
            if not shutil.which(program):
                parser.error(f"{language} needs {program}; install it or use --languages")
        # A baseline is left out of the rows for which it has no client.
        if options.build and not Build(options.build).has(language):
            parser.error(f"{options.build} has no {language} client")

    for directory in filter(None, [options.build, options.baseline]):
        if not Build(directory).server.exists():
            parser.error(f"{Build(directory).server} does not exist")
    return options


def describe(bench):
    """Returns a line with the machine's cores, the programs' versions and the sample sizes."""

    def version(command):
        return re.search(r"\d+(\.\d+)+", subprocess.check_output(command, text=True))[0]

    commands = {
        "Redis": [Redis.program, "--version"],
        "etcd": ["etcd", "--version"],
        "Python": [sys.executable, "--version"],
        "Node.js": ["node", "--version"],
    }
    if "go" in bench.languages:
        commands["Go"] = ["go", "version"]
    if "java" in bench.languages:
        commands["Java"] = ["java", "--version"]

    versions = ", ".join(f"{name} {version(command)}" for name, command in commands.items())
    return f"Cores: {len(CORES)}. {versions}. Rounds: {bench.rounds} of {bench.seconds} s."


def background_load():
    """Returns the number of cores that other processes keep busy."""

    def idle_seconds():
        lines = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        cores = {f"cpu{core}" for core in CORES}
        # The columns `idle` and `iowait`.
        ticks = sum(int(line[4]) + int(line[5]) for line in lines if line[0] in cores)
        return ticks / os.sysconf("SC_CLK_TCK")

    interval = 0.5
    before = idle_seconds()
    time.sleep(interval)
    return len(CORES) - (idle_seconds() - before) / interval


def run_section(bench, name):
    """Returns whether it succeeded. A failure does not discard the other sections."""
    print(f"\n## {SECTIONS[name].__doc__}")
    if not bench.quick and (load := background_load()) > MAX_BACKGROUND_LOAD:
        print(f"\n**Unreliable: other processes used {load:.0%} of a core.**")

    start = time.monotonic()
    try:
        for block in SECTIONS[name](bench):
            print(f"\n{block}")
    except BenchmarkError as error:
        print(f"\n**Failed: {error}**")
        return False
    print(f"{name} took {time.monotonic() - start:.0f} s", file=sys.stderr)
    return True


def main():
    options = parse_arguments()
    if options.save:
        build_working_tree(options.save, options.languages, options.packages)
        return 0

    sys.stdout.reconfigure(line_buffering=True)
    # Unwinding stops the servers.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))

    Path(os.environ["CARGO_TARGET_DIR"]).mkdir(parents=True, exist_ok=True)

    with tempfile.TemporaryDirectory("-bench") as scratch:
        if options.build:
            builds = {"fairlock": Build(options.build)}
        else:
            build = build_working_tree(Path(scratch, "build"), options.languages, options.packages)
            builds = {"fairlock": build}
        if options.baseline:
            builds["Baseline"] = Build(options.baseline)
        generator = options.generator or build_generator()

        bench = Bench(
            builds, generator, options.languages, options.rounds, options.seconds, options.quick
        )
        print(describe(bench))
        results = [run_section(bench, name) for name in options.sections]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
