"""How the blocking client reports a lost lock: `on_lost` and `wait_lost()`."""

import contextvars
import logging
import signal
import sys
import threading
import time
import weakref
from queue import SimpleQueue
from typing import Any

import pytest

import fairlock
from conftest import DEFAULT_LEASE, SHORT_LEASE, TIMEOUT, run, until


def test_on_lost_is_called_once(client: fairlock.Client, other: fairlock.Client) -> None:
    reasons: list[str] = []
    # An explicit lease is not renewed, and only the second one is short enough to expire.
    taken = client.acquire("key", lease=DEFAULT_LEASE, on_lost=reasons.append)
    expired = client.acquire("short", lease=SHORT_LEASE, on_lost=reasons.append)
    until(lambda: reasons == ["expired"])
    assert not expired.held
    assert expired.lost_reason == "expired"

    # The renewal fails whether or not the server's notification has arrived.
    other.release("key", taken.token)
    with pytest.raises(fairlock.LockLost) as error:
        taken.renew()
    assert error.value.reason == "taken"
    until(lambda: len(reasons) == 2)

    # Neither a release nor closing the client calls it.
    client.acquire("key", on_lost=reasons.append).release()
    held = client.acquire("held", on_lost=reasons.append)
    client.close()
    time.sleep(0.05)  # There is no event to wait for, so allow a wrong call some time to happen.
    assert reasons == ["expired", "taken"]
    held.release()


def test_on_lost_has_application_signal_mask(client: fairlock.Client) -> None:
    """The I/O thread blocks all signals. A callback's subprocesses must not inherit that mask."""

    def current_mask() -> object:
        return signal.pthread_sigmask(signal.SIG_BLOCK, ())  # Blocks no further signal.

    masks: SimpleQueue[object] = SimpleQueue()
    lock = client.acquire("key", lease=SHORT_LEASE, on_lost=lambda _: masks.put(current_mask()))

    assert masks.get(timeout=TIMEOUT) == current_mask()
    assert not lock.held


def test_on_lost_is_not_called_after_release(client: fairlock.Client) -> None:
    reasons: list[str] = []
    lease = 2  # Long enough for the block to end first, even on a busy machine.
    with client.lock("key", lease=lease, on_lost=reasons.append):
        pass

    # Callbacks run in order, and this lease ends later.
    client.acquire("later", lease=lease, on_lost=lambda _: reasons.append("later"))
    until(lambda: "later" in reasons)
    assert reasons == ["later"]


def test_on_lost_exception_is_reported(
    client: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[object] = []
    monkeypatch.setattr("threading.excepthook", lambda args: reported.append(args.exc_type))

    def fail(reason: str) -> None:
        raise ArithmeticError(reason)

    lock = client.acquire("key", lease=SHORT_LEASE, on_lost=fail)
    until(lambda: reported == [ArithmeticError])
    assert lock.release() is False

    # The client still works.
    with client.lock("key"):
        pass


def test_sys_exit_in_on_lost_is_reported(
    client: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The default hook ignores `SystemExit`, so it must be wrapped in another exception."""
    reported: SimpleQueue[Any] = SimpleQueue()
    monkeypatch.setattr("threading.excepthook", reported.put)
    client.acquire("key", lease=SHORT_LEASE, on_lost=sys.exit)
    error = reported.get(timeout=TIMEOUT).exc_value
    assert isinstance(error, RuntimeError)
    assert isinstance(error.__cause__, SystemExit)


def test_on_lost_has_callers_context(client: fairlock.Client) -> None:
    request = contextvars.ContextVar[str]("request")
    seen: SimpleQueue[object] = SimpleQueue()

    def on_lost(reason: str) -> None:
        seen.put(request.get())
        seen.put(fairlock.current_lock())

    request.set("the caller's")
    with client.lock("key", on_lost=on_lost, raise_on_lost=False) as lock:
        client.force_release("key")
        assert seen.get(timeout=TIMEOUT) == "the caller's"
        assert seen.get(timeout=TIMEOUT) is lock


@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS and /proc")
def test_on_lost_runs_when_threads_are_exhausted(address: str) -> None:
    """The callback thread must start with the acquire, because it may fail to start at the loss."""
    source = f"""
        import resource, time
        import fairlock

        reasons = []
        client = fairlock.Client()
        locks = [client.acquire(key, on_lost=reasons.append) for key in ("a", "b", "c")]

        # Leave 1 MiB of address space, which is too little for another thread stack.
        with open("/proc/self/statm") as statm:
            pages = int(statm.read().split()[0])
        limit = pages * resource.getpagesize() + (1 << 20)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))

        for lock in locks:
            client.force_release(lock.key)

        deadline = time.monotonic() + {TIMEOUT}
        while len(reasons) < len(locks):
            assert time.monotonic() < deadline, reasons
            time.sleep(0.01)
        assert reasons == ["taken"] * len(locks), reasons
        print("done")
    """
    result = run(source, address)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr


def test_on_lost_runs_in_scope_without_variable(client: fairlock.Client) -> None:
    """Without `as lock`, only the scope keeps the lock and its callback alive."""
    reasons: list[str] = []
    with client.lock("key", lease=SHORT_LEASE, on_lost=reasons.append, raise_on_lost=False):
        until(lambda: reasons == ["expired"])


def test_on_lost_can_use_client(client: fairlock.Client) -> None:
    acquired: list[fairlock.Lock] = []
    lock = client.acquire(
        "key", lease=SHORT_LEASE, on_lost=lambda _: acquired.append(client.acquire("key"))
    )
    until(lambda: acquired)
    assert acquired[0].token > lock.token


def test_on_lost_is_collected_after_loss(client: fairlock.Client) -> None:
    """The callback refers to its own lock, and the library must not keep that cycle alive."""

    class Work:
        def __init__(self) -> None:
            self.lock = client.acquire("key", lease=SHORT_LEASE, on_lost=self.stop)

        def stop(self, reason: str) -> None: ...

    reference = weakref.ref(Work())
    until(lambda: reference() is None)


def test_blocked_log_handler_does_not_delay_on_lost(client: fairlock.Client) -> None:
    blocked = threading.Event()
    resume = threading.Event()
    lost = threading.Event()

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            blocked.set()
            resume.wait()

    handler = Handler()
    logging.getLogger("fairlock").addHandler(handler)
    try:
        # The warning about the first lock's expiry blocks the handler.
        client.acquire("first", lease=SHORT_LEASE)
        assert blocked.wait(TIMEOUT)

        client.acquire("second", lease=SHORT_LEASE, on_lost=lambda _: lost.set())
        assert lost.wait(TIMEOUT)
    finally:
        logging.getLogger("fairlock").removeHandler(handler)
        resume.set()


def test_callbacks_share_one_thread(address: str) -> None:
    def callback_threads() -> int:
        return [thread.name for thread in threading.enumerate()].count("fairlock-callbacks")

    count = 100
    reasons: list[str] = []
    first = threading.Event()
    resume = threading.Event()

    def on_lost(reason: str) -> None:
        first.set()
        # The limit only frees the shared thread for later tests if this one fails.
        assert resume.wait(6 * TIMEOUT)
        reasons.append(reason)

    # The first callback blocks, and the others wait for it instead of starting threads.
    client = fairlock.Client(address)
    locks = [client.acquire(f"key:{n}", on_lost=on_lost) for n in range(count)]
    for lock in locks:
        assert client.force_release(lock.key)
    assert first.wait(TIMEOUT)
    until(lambda: all(lock.lost_reason == "taken" for lock in locks))
    assert callback_threads() == 1
    assert reasons == []

    resume.set()
    until(lambda: reasons == ["taken"] * count)

    # Another client uses the same thread.
    with fairlock.Client(address) as second:
        lock = second.acquire("key", on_lost=on_lost)
        second.force_release("key")
        until(lambda: len(reasons) == count + 1)

    assert callback_threads() == 1
    assert lock.lost_reason == "taken"


def test_wait_lost_returns_reason(client: fairlock.Client) -> None:
    lock = client.acquire("key", lease=SHORT_LEASE)
    assert lock.wait_lost() == "expired"
    assert lock.wait_lost(0) == lock.lost_reason == "expired"


def test_wait_lost_returns_none_after_timeout(client: fairlock.Client) -> None:
    timeout = 0.25
    with client.lock("key") as lock:
        assert lock.wait_lost(0) is None

        start_time = time.monotonic()
        assert lock.wait_lost(timeout=timeout) is None
        assert time.monotonic() - start_time >= timeout
        assert lock.held


def test_wait_lost_ends_on_release(client: fairlock.Client) -> None:
    lock = client.acquire("key")

    # The delay lets the wait begin first. The result is the same if it does not.
    timer = threading.Timer(0.1, lock.release)
    timer.start()
    assert lock.wait_lost() == "released"
    assert not lock.held

    timer.join()
    assert lock.wait_lost(0) == "released"
