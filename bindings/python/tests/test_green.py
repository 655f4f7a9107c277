"""gevent and eventlet. Each test runs in a subprocess, because monkey-patching is permanent."""

import pytest

from conftest import SHORT_LEASE, TIMEOUT, run

PATCH = {
    "gevent": """
import gevent as green
import gevent.monkey
gevent.monkey.patch_all()
""",
    "eventlet": """
import eventlet as green
green.monkey_patch()
""",
}
CLIENT = f"""
import fairlock

SHORT_LEASE = {SHORT_LEASE}
TIMEOUT = {TIMEOUT}

client = fairlock.Client()
client.acquire("warm-up").release()
"""

# Each stage hangs, or fails an assertion, if its call blocks the hub instead of yielding to it.
SCENARIO = """
import logging, os, queue, time

def until(condition):
    while not condition():
        green.sleep(0.002)

# Greenlets wait for each other, and do not count as nested.
scope = client.lock("key", reentrant=True)
order = []

def work(number):
    with scope, scope:
        order.append(number)
        green.sleep(0.001)
        order.append(number)

workers = 5
for number in range(workers):
    green.spawn(work, number)
until(lambda: len(order) == 2 * workers)
assert order[::2] == order[1::2], order  # Each number appears twice in a row.

# Scope exit yields, so a greenlet that is spawned in the block has run by the next statement.
ran = []
with scope:
    green.spawn(ran.append, True)
assert ran

# Timeouts and kills leave the queue.
with scope:
    waiter = green.spawn(client.acquire, "key")
    until(lambda: client.inspect("key").waiters == 1)
    waiter.kill()
    with green.Timeout(0.05, False):  # With `False`, a timeout ends the block silently.
        client.acquire("key")
    until(lambda: client.inspect("key").waiters == 0)

# A timeout of up to 1 ms interrupts the scope at various points, and must not leak the lock.
steps = 50
for step in range(steps):
    with green.Timeout(0.001 * step / steps, False), scope:
        pass
client.acquire("key", wait=TIMEOUT / 2).release()  # Ends well before a leaked lease would.

# wait_lost() yields.
lock = client.acquire("key")
assert lock.wait_lost(0.01) is None
green.spawn(lock.release)
assert lock.wait_lost() == "released"
assert lock.wait_lost(0) == "released"

# Lock sets yield.
with client.lock("b", shared=True):
    waiter = green.spawn(client.acquire_all, ["a", "b"])
    until(lambda: client.inspect("b").waiters == 1)
    waiter.kill()
    until(lambda: not client.locked("a"))

# Observers yield.
election = client.election("leader")
leaders = []

def observe():
    for leader in election.observe():
        leaders.append(leader and leader.value)

observer = green.spawn(observe)
until(lambda: leaders)
with election.campaign("me"):
    until(lambda: leaders == [None, "me"])
    observer.kill()

# Callbacks can use the client, and losses are logged, also after a fork.
logged = []
logging.getLogger("fairlock").addFilter(lambda record: logged.append(record.fairlock_key))

def lose(key):
    seen = []
    lock = client.acquire(key, lease=SHORT_LEASE, on_lost=lambda _: seen.append(client.status()))
    assert lock.wait_lost() == "expired"
    until(lambda: seen and key in logged)

pid = os.fork()
if pid == 0:
    if green.__name__ == "eventlet":
        green.hubs.use_hub()  # As gunicorn does.
    lose("child")
    os._exit(0)
lose("parent")
_, status = os.waitpid(pid, 0)
assert status == 0

# An idle client does not keep the hub running.
if green.__name__ == "gevent":
    assert green.wait(timeout=TIMEOUT)
print("done")
"""


@pytest.mark.parametrize("library", PATCH)
@pytest.mark.parametrize("patched", ["before", "after", "never"])
@pytest.mark.slow
def test_blocking_calls_cooperate_with_the_hub(address: str, library: str, patched: str) -> None:
    setup = {
        "before": PATCH[library] + CLIENT,
        "after": CLIENT + PATCH[library],
        "never": f"import {library} as green\n" + CLIENT,
    }
    result = run(setup[patched] + SCENARIO, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr

    # gevent's own fork hook fails if a thread started before the patch.
    gevent_errors = result.stderr.count("_ThreadHandle._set_done() takes no keyword arguments")
    assert result.stderr.count("Traceback") == gevent_errors, result.stderr


# Raises once between reading a wake-up and draining the queue, as a signal handler can.
INTERRUPTED = """
from fairlock._green import HubDispatcher

def read_and_raise(dispatcher):
    del HubDispatcher.read_wakeup  # Restores the inherited method.
    dispatcher.read_wakeup()
    raise TimeoutError("raised by a signal handler")

HubDispatcher.read_wakeup = read_and_raise
green.sleep(0)  # Start the hub.
with green.Timeout(TIMEOUT):
    interrupted = client.locked("key")
    later = client.locked("key")
print(interrupted, later)
"""


@pytest.mark.parametrize("library", PATCH)
@pytest.mark.slow
def test_signal_handler_that_raises_loses_no_wakeup(address: str, library: str) -> None:
    result = run(PATCH[library] + CLIENT + INTERRUPTED, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "False False\n"), result.stderr
    assert "raised by a signal handler" in result.stderr


ASYNCIO = """
import asyncio, fairlock, socket
from fairlock._event_loop import get_dispatcher

async def main():
    async with fairlock.AsyncClient() as client, client.lock("key"):
        # Windows' proactor loop makes this check.
        print(isinstance(get_dispatcher(asyncio.get_running_loop()).wakeup_rx, socket.socket))

asyncio.run(main())
"""


@pytest.mark.parametrize("library", PATCH)
@pytest.mark.slow
def test_asyncio_api_loads_after_patching(address: str, library: str) -> None:
    """Patching replaces `socket.socket`, and the wake-up socket must pass for the new class."""
    result = run(PATCH[library] + ASYNCIO, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "True\n"), result.stderr


# Defines `in_pool`, which calls a function on a native thread and returns its result.
POOL = {
    "gevent": "in_pool = green.get_hub().threadpool.apply\n",
    "eventlet": "from eventlet.tpool import execute as in_pool\n",
}
POOL_JOB = """
import fairlock, logging, sys

client = in_pool(fairlock.Client) if sys.argv[1] == "pool" else fairlock.Client()

# The first callback is registered by a pool job, whose hub then stops.
in_pool(lambda: client.acquire("first", on_lost=print).release())

lost = []
logged = []
logging.getLogger("fairlock").addFilter(lambda record: logged.append(record.fairlock_key))
main_lock = client.acquire("main", on_lost=lost.append)
pool_lock = in_pool(lambda: client.acquire("pool", on_lost=lost.append))

# Both losses must reach their callbacks and the log.
keys = [main_lock.key, pool_lock.key]
for key in keys:
    fairlock.Client().force_release(key)
while len(lost) < len(keys) or not all(key in logged for key in keys):
    green.sleep(0.002)
print(*lost)
"""


@pytest.mark.parametrize("library", PATCH)
@pytest.mark.parametrize("created_in", ["main", "pool"])
@pytest.mark.slow
def test_pool_job_silences_no_later_loss(address: str, library: str, created_in: str) -> None:
    """A pool thread's hub stops with its job, so later callbacks must not be sent to it."""
    result = run(PATCH[library] + POOL[library] + POOL_JOB, address, created_in, strict=False)
    assert (result.returncode, result.stdout) == (0, "taken taken\n"), result.stderr


ONLY_POOL_THREADS = """
import fairlock
from gevent.threadpool import ThreadPool

client = ThreadPool(1).apply(fairlock.Client)
lost = []

def job():
    lock = client.acquire("key", on_lost=lost.append)
    client.force_release(lock.key)
    while not lost:
        green.sleep(0.002)

ThreadPool(1).apply(job)
print(*lost)
"""


@pytest.mark.slow
def test_idle_pool_thread_silences_no_loss_in_another(address: str) -> None:
    """The thread that created the client is idle, so the second must run its own callback."""
    result = run(PATCH["gevent"] + ONLY_POOL_THREADS, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "taken\n"), result.stderr


BLOCKING_POOL_JOB = """
client.connect()
lost = []
logged = []
logging.getLogger("fairlock").addFilter(lambda record: logged.append(record.fairlock_key))

def job():
    lock = client.acquire("key", lease=SHORT_LEASE, on_lost=lost.append)
    while not lost or "key" not in logged:
        native_sleep(0.002)

in_pool(job)
print(*lost)
"""


@pytest.mark.parametrize("library", PATCH)
@pytest.mark.slow
def test_connect_moves_callbacks_to_the_main_hub(address: str, library: str) -> None:
    """The job never yields to its own hub, so only the main hub can report its loss."""
    before_patch = "import logging\nfrom time import sleep as native_sleep\n" + CLIENT
    source = before_patch + PATCH[library] + POOL[library] + BLOCKING_POOL_JOB
    result = run(source, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "expired\n"), result.stderr


STUCK_HANDLER = """
import logging, os, threading, time
from fairlock import _callbacks

FOREVER = 600  # Longer than a script may run.
_callbacks._FORK_TIMEOUT = FOREVER  # A fork that waits then fails the test.
entered = threading.Event()

def write(record):
    entered.set()
    time.sleep(FOREVER)

logging.getLogger("fairlock").addFilter(write)
lock = client.acquire("key", lease=SHORT_LEASE)  # Its expiry is logged.
assert entered.wait(TIMEOUT)

pid = os.fork()
if pid != 0:
    print("forked", flush=True)
os._exit(0)
"""


@pytest.mark.slow
def test_fork_does_not_wait_for_a_logging_greenlet(address: str) -> None:
    """gevent's `subprocess` forks, so a slow handler would delay every command."""
    result = run(PATCH["gevent"] + CLIENT + STUCK_HANDLER, address, strict=False)
    assert (result.returncode, result.stdout) == (0, "forked\n"), result.stderr
