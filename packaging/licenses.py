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


output, target, *packages = sys.argv[1:]
tree = cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", "--target", target, *packages)
linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.M))
metadata = json.loads(cargo("metadata", "--format-version=1", "--filter-platform", target))

lines = ["fairlock includes the Rust standard library (MIT OR Apache-2.0) and these crates:", ""]
crates_by_text = defaultdict(list)
for crate in metadata["packages"]:
    if not crate["source"] or (crate["name"], crate["version"]) not in linked:
        continue
    authors = ", ".join(crate["authors"])
    lines.append(f"{crate['name']} {crate['version']} ({crate['license']}) {authors}".rstrip())
    for path in sorted(Path(crate["manifest_path"]).parent.rglob("*")):
        if LICENSE_FILE.match(path.name) and path.is_file():
            crates_by_text[path.read_text("utf-8", "replace").strip()].append(crate["name"])
for text, crates in crates_by_text.items():
    lines += ["", "=" * 80, ", ".join(crates), "", text]
Path(output).write_text("\n".join(lines) + "\n", "utf-8")
