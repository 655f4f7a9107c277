"""The wheel in free-threaded Python."""

import os
import sys

from conftest import ROOT, build, check_pip_install, only, run


def test_wheel_works_without_the_gil(tmp_path):
    build(tmp_path, "wheel")
    wheel = only(tmp_path, "*.whl")
    python = check_pip_install("--no-index", wheel, interpreter="python3.15t")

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
