"""A PEP 517 backend that wraps maturin's, to add the server and the guides to the wheel.

FAIRLOCK_PROFILE selects the Cargo profile (default: release).
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import maturin

HERE = Path(__file__).resolve().parent
# maturin moves the Python project to the root of the sdist.
WORKSPACE = HERE if (HERE / "Cargo.lock").exists() else HERE.parent.parent
# maturin adds this directory to the wheel if it exists.
DATA = HERE / "fairlock._native.data"
PROFILE = f"--profile={os.environ.get('FAIRLOCK_PROFILE', 'release')}"


def cargo(*arguments):
    """Run Cargo in the workspace, and return its output."""
    if not shutil.which("cargo"):
        sys.exit("cannot build fairlock from source: cargo not found; install Rust")
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=WORKSPACE)


@contextmanager
def bundled_server():
    """Build the server, and keep it in `DATA` with the guides while the block runs."""
    output = cargo(
        "build", PROFILE, "--package=fairlock-server", "--message-format=json-render-diagnostics"
    )
    messages = (json.loads(line) for line in output.splitlines())
    executables = (message["executable"] for message in messages if message.get("executable"))

    (DATA / "scripts").mkdir(parents=True, exist_ok=True)
    try:
        shutil.copy(next(executables), DATA / "scripts")
        shutil.copytree(WORKSPACE / "docs", DATA / "platlib/fairlock/docs", dirs_exist_ok=True)
        yield
    finally:
        shutil.rmtree(DATA)


def with_profile(settings):
    """Return the frontend's `config_settings`, with the profile added to maturin's arguments."""
    arguments = [PROFILE, *maturin.get_maturin_pep517_args(settings)]
    return {**(settings or {}), "maturin.build-args": arguments}


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    with bundled_server():
        return maturin.build_wheel(wheel_directory, with_profile(config_settings))


def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    with bundled_server():
        return maturin.build_editable(wheel_directory, with_profile(config_settings))


def workspace_sources():
    """Yield the guides and all members' sources. Cargo.lock is valid only with all members."""
    yield WORKSPACE / "Cargo.toml"
    yield WORKSPACE / "Cargo.lock"
    yield from filter(Path.is_file, WORKSPACE.glob("docs/**/*"))

    metadata = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))
    for crate in metadata["packages"]:
        directory = Path(crate["manifest_path"]).parent
        for target in crate["targets"]:
            yield Path(target["src_path"])
        for pattern in ("Cargo.toml", "README.md", "src/**/*"):
            yield from filter(Path.is_file, directory.glob(pattern))


def build_sdist(sdist_directory, config_settings=None):
    """Add the server to maturin's sdist, which has only the extension module's dependencies."""
    with tempfile.TemporaryDirectory() as stage:
        name = maturin.build_sdist(stage, config_settings)
        shutil.unpack_archive(Path(stage, name), stage)
        root = Path(stage, name.removesuffix(".tar.gz"))

        shutil.copy(__file__, root)
        for source in workspace_sources():
            destination = root / source.relative_to(WORKSPACE)
            destination.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, destination)

        shutil.make_archive(os.path.join(sdist_directory, root.name), "gztar", stage, root.name)
    return name
