"""Adds the extension module and the server to the wheel, and the Cargo workspace to the sdist.

FAIRLOCK_PROFILE    Cargo profile (default: release)
FAIRLOCK_BUILD_DIR  package the binaries in this directory instead of running Cargo
FAIRLOCK_WHEEL_TAG  tag of those binaries (default: for the running interpreter)
FAIRLOCK_NOTICES    file of third-party licenses to include
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HERE = Path(__file__).resolve().parent
IN_SDIST = (HERE / "workspace").exists()
WORKSPACE = HERE / "workspace" if IN_SDIST else HERE.parent.parent


def cargo(*arguments):
    if not shutil.which("cargo"):
        sys.exit("cannot build fairlock from source: cargo not found; install Rust")
    env = {**os.environ, "PYO3_PYTHON": sys.executable, "PYO3_BUILD_EXTENSION_MODULE": "1"}
    env.pop("PYO3_NO_PYTHON", None)
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=WORKSPACE, env=env)


def compile_binaries():
    """Build the extension module and the server, and return their directory."""
    output = cargo(
        "build",
        f"--profile={os.environ.get('FAIRLOCK_PROFILE', 'release')}",
        "--package=fairlock-python",
        "--package=fairlock-server",
        "--message-format=json-render-diagnostics",
    )
    executables = (json.loads(line).get("executable") for line in output.splitlines())
    return Path(next(filter(None, executables))).parent


def native_tag():
    platform = re.sub(r"[-.]", "_", sysconfig.get_platform())
    if sys.platform == "darwin":
        # The interpreter may be universal, but Cargo builds for one architecture.
        platform = f"macosx_11_0_{os.uname().machine}"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return f"cp3{sys.version_info.minor}-cp3{sys.version_info.minor}t-{platform}"
    return f"cp310-abi3-{platform}"


def workspace_sources():
    """Yield the sources of all members, because Cargo.lock is valid only with all of them."""
    yield from (WORKSPACE / "Cargo.toml", WORKSPACE / "Cargo.lock")
    for crate in json.loads(cargo("metadata", "--no-deps", "--format-version=1"))["packages"]:
        directory = Path(crate["manifest_path"]).parent
        yield from (Path(target["src_path"]) for target in crate["targets"])
        for pattern in ("Cargo.toml", "README.md", "src/**/*"):
            yield from filter(Path.is_file, directory.glob(pattern))


class CargoHook(BuildHookInterface):
    def initialize(self, version, build_data):
        if self.target_name == "sdist":
            for path in workspace_sources():
                # Hatchling can include a file only once, and this one is the project's README.
                if path != HERE / "README.md":
                    name = path.relative_to(WORKSPACE).as_posix()
                    build_data["force_include"][str(path)] = f"workspace/{name}"
            return

        directory = Path(os.environ.get("FAIRLOCK_BUILD_DIR") or compile_binaries())
        tag = os.environ.get("FAIRLOCK_WHEEL_TAG") or native_tag()
        if "-win" in tag:
            library, module, server = "fairlock_python.dll", "_native.pyd", "fairlock.exe"
        else:
            library = "libfairlock_python.dylib" if "-macosx" in tag else "libfairlock_python.so"
            module, server = "_native.abi3.so" if "-abi3" in tag else "_native.so", "fairlock"

        build_data.update(tag=tag, pure_python=False)
        build_data["shared_scripts"][str(directory / server)] = server
        if version == "editable":
            shutil.copy(directory / library, HERE / "python/fairlock" / module)
        else:
            build_data["force_include"][str(directory / library)] = f"fairlock/{module}"
        if notices := os.environ.get("FAIRLOCK_NOTICES"):
            build_data["extra_metadata"][notices] = Path(notices).name
