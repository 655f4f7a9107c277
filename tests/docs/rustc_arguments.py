"""Reads Cargo's JSON messages, and prints the rustc arguments for using the `fairlock` crate."""

import json
import sys
from pathlib import Path

for line in sys.stdin:
    message = json.loads(line)
    if message["reason"] != "compiler-artifact" or message["executable"]:
        continue

    for file in map(Path, message["filenames"]):
        print(f"-Ldependency={file.parent}")
        if message["target"]["name"] == "fairlock":
            print(f"--extern=fairlock={file}")
