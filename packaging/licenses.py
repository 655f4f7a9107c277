"""Collects the license texts of the third-party crates that are linked into the given packages.

Usage: licenses.py OUTPUT TARGET -p PACKAGE...
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE|UNLICENSE)(?!.*\.rs$)", re.I)


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], encoding="utf-8")


def linked_crates(target, packages):
    """Returns the metadata of the third-party crates that are linked into `packages`."""
    options = ["--edges=normal,no-proc-macro", "--prefix=none", "--target", target]
    tree = cargo("tree", *options, *packages)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.M))

    # The crates of this workspace have no source.
    metadata = json.loads(cargo("metadata", "--format-version=1", "--filter-platform", target))
    return [
        crate
        for crate in metadata["packages"]
        if crate["source"] and (crate["name"], crate["version"]) in linked
    ]


def license_texts(crate):
    for path in sorted(Path(crate["manifest_path"]).parent.rglob("*")):
        if LICENSE_FILE.match(path.name) and path.is_file():
            yield path.read_text("utf-8", "replace").strip()


def main():
    output, target, *packages = sys.argv[1:]

    lines = [
        "fairlock includes the Rust standard library (MIT OR Apache-2.0) and these crates:",
        "",
    ]
    crates_by_text = defaultdict(list)
    for crate in linked_crates(target, packages):
        authors = ", ".join(crate["authors"])
        lines.append(f"{crate['name']} {crate['version']} ({crate['license']}) {authors}".rstrip())
        for text in license_texts(crate):
            crates_by_text[text].append(crate["name"])

    # Many crates share a text, which is included only once.
    for text, crates in crates_by_text.items():
        lines += ["", "=" * 80, ", ".join(crates), "", text]

    Path(output).write_text("\n".join(lines) + "\n", "utf-8")


if __name__ == "__main__":
    main()
