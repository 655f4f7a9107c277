"""The Flask recipe under uWSGI, which forks and stops its workers in its own way."""

import json
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import RECIPE_MODULES, RECIPES, TIMEOUT, eventually, urlopen


def start_uwsgi(sandbox, app, options):
    """Serve the application whose source code is `app` on port 7430."""
    (sandbox.home / "uwsgi_app.py").write_text(app)
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    uwsgi = Path(sys.executable).with_name("pyuwsgi")
    arguments = f"{options} --http-socket 127.0.0.1:7430 --module uwsgi_app:app"
    return sandbox.spawn(sys.executable, "-B", uwsgi, *sandbox.map_ports(arguments).split())


# The Flask recipe, in an application that also takes a lock while it is imported.
UWSGI_APP = """
import logging, os, threading
from web import app, client

logging.basicConfig(filename="log", level=logging.DEBUG, format="%(process)d %(message)s")
client.acquire("migrations").release()
threads_at_import = threading.active_count()

@app.get("/worker")
def worker():
    with client.lock("job", wait=30):
        return {"pid": os.getpid(), "threads_at_import": threads_at_import}
"""


@pytest.mark.parametrize("options", ["--master", "", "--master --lazy-apps"])
def test_uwsgi_workers_lock_and_log(sandbox, client, options):
    start_uwsgi(sandbox, UWSGI_APP, options)

    def call_worker():
        url = sandbox.map_ports("http://127.0.0.1:7430/worker")
        with urlopen(url, timeout=TIMEOUT) as response:
            return json.load(response)

    def has_logged(worker):
        lines = (sandbox.home / "log").read_text().splitlines()
        return any(line.startswith(f"{worker['pid']} ") and "job" in line for line in lines)

    # The first worker can lock and log.
    first = eventually(call_worker)
    eventually(lambda: has_logged(first))

    # Without `--lazy-apps`, uWSGI imports the application before it forks.
    if "--lazy-apps" not in options:
        # A second thread at the fork hangs only a few workers in a hundred, so look for the thread.
        assert first["threads_at_import"] == 1

    # The replacement for a killed worker can lock and log too.
    if "--master" in options:
        os.kill(first["pid"], signal.SIGKILL)
        replacement = eventually(call_worker)
        assert replacement["pid"] != first["pid"]
        eventually(lambda: has_logged(replacement))

    # The client writes no logs in uWSGI's master, so the lock of the import is logged only if a
    # worker took it. Without `--master`, the importing process itself becomes the worker.
    imported_by_worker = "--lazy-apps" in options or "--master" not in options
    import_was_logged = "migrations" in (sandbox.home / "log").read_text()
    assert import_was_logged == imported_by_worker


# A request that stays busy under a lock until the file `finish` exists.
UWSGI_BUSY_APP = """
import os
from web import app, client

@app.get("/busy")
def busy():
    with client.lock("busy") as lock:
        while not os.path.exists("finish"):
            lock.check()
    return "finished"
"""


def test_uwsgi_stops_gracefully_with_the_setting_of_the_guide(sandbox, client):
    guide = (RECIPES.parents[1] / "bindings/python/README.md").read_text()
    [setting] = re.findall(r"`(hook-master-start = .+?)`", guide)
    (sandbox.home / "uwsgi.ini").write_text(f"[uwsgi]\n{setting}\n")

    options = "--ini uwsgi.ini --master --die-on-term --logto log"
    master = start_uwsgi(sandbox, UWSGI_BUSY_APP, options)
    eventually(lambda: sandbox.connect(7430)).close()

    # The signal arrives in the middle of a request, which still finishes and releases its lock.
    with ThreadPoolExecutor() as pool:
        url = sandbox.map_ports("http://127.0.0.1:7430/busy")
        response = pool.submit(urlopen, url, timeout=TIMEOUT)
        eventually(lambda: client.locked("busy"))

        # Wait until uWSGI logs that it is stopping the worker, whether gracefully or not.
        master.terminate()
        eventually(lambda: re.search("graceful|killing", (sandbox.home / "log").read_text()))

        (sandbox.home / "finish").touch()
        assert response.result().read() == b"finished"

    assert master.wait(TIMEOUT) == 0
    assert not client.locked("busy")
