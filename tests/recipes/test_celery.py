"""The Celery recipe, with real workers and a Redis broker."""

import subprocess
import sys
from unittest.mock import Mock

import pytest

from harness import RECIPE_MODULES, TIMEOUT, eventually, import_recipe, spawn_python

# A worker whose first export for a customer fails in the way that the customer's name selects. Each
# run appends its token to a file that is named after the customer.
FAULTY_WORKER = """
import os, signal, tasks

def write_export(customer, token, write=tasks.write_export):
    with open(customer, "a") as tokens:
        first = tokens.tell() == 0
        print(token, file=tokens)
    if first and customer == "error":
        raise ConnectionResetError
    if first and customer == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    return write(customer, token)

tasks.write_export = write_export
app = tasks.app
"""

# A program that runs the task in its own process, without a worker.
EAGER_PROGRAM = """
import time, tasks

tasks.app.conf.task_always_eager = True
print(tasks.request_export("acme").get())
time.sleep(0.2)  # Logging is asynchronous, so give a warning time to appear.
"""


@pytest.fixture
def tasks(sandbox, client, redis, monkeypatch):
    """Import the Celery recipe. The `client` and `redis` fixtures start its servers."""
    url = sandbox.map_ports("redis://127.0.0.1:7430")
    sandbox.env.update(CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
    tasks = import_recipe("tasks", sandbox, monkeypatch)
    with tasks.client:
        yield tasks


def test_celery_export_keeps_its_key_for_a_retry_and_recovers_from_a_crash(sandbox, client, tasks):
    def runs(customer):
        """Return the token of each run of a customer's export so far."""
        return [int(token) for token in (sandbox.home / customer).read_text().split()]

    # Queue three exports before any worker runs. A second request for a customer is refused.
    results = {name: tasks.request_export(name) for name in ("acme", "error", "crash")}
    assert tasks.request_export("acme") is None

    (sandbox.home / "faulty.py").write_text(FAULTY_WORKER)
    spawn_python(sandbox, "celery --app faulty worker --concurrency 2")

    # The key passes from the failed run to its retry, so a waiter gets it only after both.
    with client.lock("export:error", wait=TIMEOUT):
        assert len(runs("error")) == 2

    # The redelivered task waits for the crashed worker's lease, which this cuts short.
    eventually(lambda: results["crash"].state == "RETRY")
    assert runs("crash") == [client.inspect("export:crash").token]
    client.force_release("export:crash")

    # Every export succeeds and releases its key. Only a failure causes a second run.
    for name, result in results.items():
        assert result.get(timeout=TIMEOUT) == f"exported {name}"
        assert not client.locked(f"export:{name}")
    assert len(runs("acme")) == 1
    assert len(runs("crash")) == 2


def test_celery_releases_a_revoked_task(sandbox, client, tasks):
    # The worker consumes the task's queue only after it has received the revocation.
    spawn_python(sandbox, "celery --app tasks worker -c 1 --queues other --without-mingle")
    control = tasks.app.control
    eventually(lambda: control.ping(limit=1))

    result = tasks.request_export("acme")
    replies = control.revoke(result.id, reply=True, timeout=TIMEOUT, limit=1)
    assert replies
    control.add_consumer("celery")

    eventually(lambda: result.state == "REVOKED")
    # The wait is far shorter than the task's lease of 600 s, so only a release can free the key.
    client.acquire("export:acme", wait=10).release()


def test_celery_releases_a_task_that_cannot_be_queued(client, tasks, monkeypatch):
    monkeypatch.setattr(tasks.export, "delay", Mock(side_effect=OSError))
    with pytest.raises(OSError):
        tasks.request_export("acme")
    assert not client.locked("export:acme")


def test_celery_worker_logs_a_wrong_address(sandbox, tasks, capfd):
    result = tasks.request_export("acme")

    # Only the worker gets this address, on which nothing listens.
    address = sandbox.map_ports("127.0.0.1:7439")
    sandbox.env["FAIRLOCK_SERVERS"] = address
    spawn_python(sandbox, "celery --app tasks worker -c 1 --without-mingle")

    eventually(lambda: result.state == "RETRY")
    # Celery stores the state before it sends the signal on which the recipe logs, so poll again.
    eventually(lambda: address in capfd.readouterr().err)


def test_eager_celery_task_logs_no_loss(sandbox, client):
    """The task attaches a lock that its own client has detached, which must not count as a loss."""
    sandbox.env["PYTHONPATH"] = RECIPE_MODULES
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = sandbox.spawn(sys.executable, "-B", "-c", EAGER_PROGRAM, **pipes)

    output, log = process.communicate()
    assert output == "exported acme\n"
    assert log == ""
