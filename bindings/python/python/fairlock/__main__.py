"""`python -m fairlock` runs the `fairlock` command that was installed with this package."""

import importlib.metadata
import os
import signal
import subprocess
import sys
from pathlib import Path


def _find_executable() -> Path:
    name = "fairlock.exe" if sys.platform == "win32" else "fairlock"

    # `pip install --target` moves the scripts here without updating their recorded paths.
    candidates = [Path(__file__).parent.parent / "bin" / name]
    recorded = importlib.metadata.files("fairlock") or []
    candidates += [Path(file.locate()) for file in recorded if file.name == name]

    for path in candidates:
        if path.is_file():
            return path.resolve()
    sys.exit(f"fairlock: cannot find {candidates[-1]}; reinstall the package")


def _main() -> None:
    command = [str(_find_executable()), *sys.argv[1:]]
    if sys.platform == "win32":
        # Windows has no exec. The console also sends these to the child, which decides to exit.
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, lambda *_: None)
        sys.exit(subprocess.call(command))

    os.execv(command[0], command)


if __name__ == "__main__":
    _main()
