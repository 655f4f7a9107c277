"""Compares fairlock with other lock servers and libraries, and measures how it scales.

Prints the tables of docs/performance.md, and logs every sample to standard error. The `contention`
section in all languages also rewrites docs/waits.svg. Use an idle Linux machine with at least two
cores. Building etcd needs Go, `instructions` needs valgrind, and `contention` needs PostgreSQL.
`features` needs openssl. `targets` counts system calls if perf may read tracepoints, as root may.

FAIRLOCK_PROFILE selects another Cargo profile than `release`. BUILD=no skips Cargo.
REDIS_SERVER selects another program than that of conda-forge.
"""

import argparse
import math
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

import sections
from builds import LANGUAGES, Build, build_generator, build_working_tree
from features import MAX_SIZE, features
from measure import Bench
from systems import CORES, BenchmarkError, Redis
from targets import targets

SECTIONS = sections.SECTIONS | {"features": features, "targets": targets}
# In cores. An empirical limit, above which a section is marked as unreliable.
MAX_BACKGROUND_LOAD = 0.15
DEFAULT_ROUNDS = 5
DEFAULT_SECONDS = 1
# The defaults with --quick.
QUICK_ROUNDS = 1
QUICK_SECONDS = 0.05
DEFAULT_SIZES = "10,400"
QUICK_SIZES = "2"
# The sections that need the client libraries, and their languages.
SECTION_LANGUAGES = {
    "clients": sections.LANGUAGE_NAMES,
    "network": sections.LANGUAGE_NAMES,
    "contention": sections.LANGUAGE_NAMES,
    "features": LANGUAGES,
    "targets": LANGUAGES,
}


def size_list(text: str) -> list[int]:
    return sorted({int(size) for size in text.split(",")})


def argument_parser():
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
        "--baseline",
        type=path,
        metavar="DIR",
        help="also measure a saved build, except in scaling, features and targets",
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
    add("--rounds", type=int, help=f"samples per result (default: {DEFAULT_ROUNDS})")
    add(
        "--seconds",
        type=float,
        help=f"duration of most samples; the longer ones scale (default: {DEFAULT_SECONDS})",
    )
    add(
        "--sizes",
        type=size_list,
        metavar="LIST",
        help=f"numbers of keys, holders or users in features (default: {DEFAULT_SIZES})",
    )
    add("--scale", type=float, default=1, metavar="FACTOR", help="multiplies the sizes in targets")
    add("--quick", action="store_true", help="only check that everything runs; keeps the chart")
    return parser


def parse_arguments():
    parser = argument_parser()
    options = parser.parse_intermixed_args()

    if not options.sections:
        options.sections = list(SECTIONS)
    if options.rounds is None:
        options.rounds = QUICK_ROUNDS if options.quick else DEFAULT_ROUNDS
    if options.seconds is None:
        options.seconds = QUICK_SECONDS if options.quick else DEFAULT_SECONDS
    if options.sizes is None:
        options.sizes = size_list(QUICK_SIZES if options.quick else DEFAULT_SIZES)

    for language in options.languages:
        if language not in LANGUAGES:
            parser.error(f"unknown language {language!r}")
    if not options.save:
        needed = set().union(*(SECTION_LANGUAGES.get(name, []) for name in options.sections))
        options.languages = [language for language in options.languages if language in needed]

    check_options(parser, options)
    return options


def check_options(parser, options):
    """Exits with a usage error if an option is invalid, or needs something that is missing."""
    for name in options.sections:
        if name not in SECTIONS:
            parser.error(f"unknown section {name!r}")

    if options.rounds <= 0:
        parser.error("--rounds must be positive")
    if not options.seconds > 0:  # Also rejects NaN.
        parser.error("--seconds must be positive")
    if not 0 < options.scale < math.inf:
        parser.error("--scale must be positive")
    if not all(1 <= size <= MAX_SIZE for size in options.sizes):
        parser.error(f"--sizes must be from 1 to {MAX_SIZE}")
    if options.build and options.packages:
        parser.error("--build and --packages exclude each other")
    if options.save and options.save.exists():
        parser.error(f"{options.save} already exists")

    for language in options.languages:
        for program in LANGUAGES[language]:
            if not shutil.which(program):
                parser.error(f"{language} needs {program}; install it or use --languages")
        # A baseline may lack a client. It is then left out of that language's rows.
        if options.build and not Build(options.build).has(language):
            parser.error(f"{options.build} has no {language} client")

    for directory in [options.build, options.baseline]:
        if directory and not Build(directory).server.exists():
            parser.error(f"{Build(directory).server} does not exist")


def describe(bench):
    """Returns a line with the machine's cores, the programs' versions and the sample sizes."""

    def version(command):
        output = subprocess.check_output(command, text=True)
        return re.search(r"\d+(\.\d+)+", output)[0]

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
        cores = {f"cpu{core}" for core in CORES}
        ticks = 0
        for line in Path("/proc/stat").read_text().splitlines():
            name, *columns = line.split()
            if name in cores:
                _user, _nice, _system, idle, iowait, *_ = columns
                ticks += int(idle) + int(iowait)
        return ticks / os.sysconf("SC_CLK_TCK")

    seconds = 0.5
    before = idle_seconds()
    time.sleep(seconds)
    return len(CORES) - (idle_seconds() - before) / seconds


def run_section(bench, name):
    section = SECTIONS[name]
    print(f"\n## {section.__doc__}")

    if not bench.quick:
        load = background_load()
        if load > MAX_BACKGROUND_LOAD:
            print(f"\n**Unreliable: other processes used {load:.0%} of a core.**")

    start = time.monotonic()
    for block in section(bench):
        print(f"\n{block}")
    print(f"{name} took {time.monotonic() - start:.0f} s", file=sys.stderr)


def prepare_bench(options, scratch):
    """Builds the programs that the options do not supply."""
    if options.build:
        build = Build(options.build)
    else:
        build = build_working_tree(Path(scratch, "build"), options.languages, options.packages)

    builds = {"fairlock": build}
    if options.baseline:
        builds["Baseline"] = Build(options.baseline)

    return Bench(
        builds=builds,
        generator=options.generator or build_generator(),
        languages=options.languages,
        rounds=options.rounds,
        seconds=options.seconds,
        quick=options.quick,
        sizes=options.sizes,
        scale=options.scale,
    )


def main():
    options = parse_arguments()
    if options.save:
        build_working_tree(options.save, options.languages, options.packages)
        return 0

    sys.stdout.reconfigure(line_buffering=True)
    # Exiting with an exception stops the servers. The status is the one that a shell would report.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    # Some workloads open 10,000 connections.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    # The servers' data directories are created there.
    Path(os.environ["CARGO_TARGET_DIR"]).mkdir(parents=True, exist_ok=True)

    status = 0
    with tempfile.TemporaryDirectory("-bench") as scratch:
        bench = prepare_bench(options, scratch)
        print(describe(bench))

        # A failure does not prevent the remaining sections.
        for name in options.sections:
            try:
                run_section(bench, name)
            except BenchmarkError as error:
                print(f"\n**Failed: {error}**")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
