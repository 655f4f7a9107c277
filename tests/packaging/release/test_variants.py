"""Artifacts that need a build of their own."""

import os
import platform
import sys

from conftest import ROOT, SMOKE, build, check_pip_install, only, run, smoke, unpack

MUSL = f"{platform.machine()}-unknown-linux-musl"


def test_free_threaded_wheel_works_without_the_gil(tmp_path):
    build(tmp_path, "wheel-ft")
    wheel = only(tmp_path, "*-cp314-cp314t-*.whl")
    python = check_pip_install("--no-index", wheel, interpreter=os.environ["RELEASE_FREE_THREADED"])

    # Importing a module that does not declare support for free threading would enable the GIL.
    assert run(python, "-c", "import fairlock, sys; print(sys._is_gil_enabled())") == "False\n"

    # Install the tools for the package's own tests.
    project = ROOT / "bindings/python"
    pinned = (project / "requirements.txt").read_text().splitlines()
    tools = [line for line in pinned if line.startswith(("pytest", "uvloop"))]
    run(sys.executable, "-m", "pip", "--python", python, "install", *tools)

    # Without the GIL, the tests with threads call the client in parallel.
    modules = "asyncio", "blocking", "fork", "loss", "scopes"
    tests = [project / f"tests/test_{name}.py" for name in modules]
    environment = {**os.environ, "PYTHON_GIL": "0"}
    run(python, "-B", "-m", "pytest", "-pno:cacheprovider", "-k", "thread", *tests, env=environment)


def test_musl_server_is_static_and_passes_the_smoke_tests(tmp_path):
    build(tmp_path, "--target", MUSL, "server")
    server = unpack(only(tmp_path, "*.tar.gz"), tmp_path / "unpacked") / "fairlock"

    # The executable names neither a dynamic loader nor a shared library.
    headers = run("readelf", "--program-headers", "--dynamic", server)
    assert "INTERP" not in headers
    assert "NEEDED" not in headers

    run(sys.executable, SMOKE / "run.py", "--fairlock", server, "Server", "Run")


def test_musl_c_library_links_a_working_client(tmp_path, monkeypatch):
    build(tmp_path, "--target", MUSL, "c")
    prefix = unpack(only(tmp_path, "*.tar.gz"), tmp_path / "unpacked")
    monkeypatch.setenv("PKG_CONFIG_PATH", str(prefix / "lib/pkgconfig"))

    flags = run("pkg-config", "--cflags", "--libs", "fairlock").split()
    run("musl-gcc", SMOKE / "client.c", "-o", "client", *flags, f"-Wl,-rpath,{prefix}/lib")
    assert "ld-musl" in run("readelf", "--program-headers", "client")
    smoke(prefix / "bin/fairlock", "c", "./client")
