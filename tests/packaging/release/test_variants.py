"""Artifacts that need a build of their own."""

import platform
import sys

from conftest import SMOKE, build, only, run, smoke, unpack

MUSL = f"{platform.machine()}-unknown-linux-musl"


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
