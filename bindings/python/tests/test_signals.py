"""Signal handling during calls."""

import signal
import time

import pytest

import fairlock
from conftest import TIMEOUT, expect_line, run, start, until

# Time for a call to start blocking, where no event shows that it has. A signal that arrives earlier
# makes a test check less, but does not fail it.
CALL_START = 0.3

ACQUIRE = """
import sys, time, fairlock

client = fairlock.Client(name="interrupted")
client.connect()
print("ready", flush=True)
try:
    with client.lock("key", **eval(sys.argv[1])):
        print("acquired", flush=True)
except KeyboardInterrupt:
    print("interrupted", flush=True)
    with client.lock("another key"):
        print("still usable", flush=True)
sys.stdin.read()  # Stay connected, because a disconnect would also remove the waiter.
"""


# The wait is long enough that the signal, and not a timeout, ends the call.
@pytest.mark.parametrize("options", ["{}", "{'wait': 60}", "{'keep_alive': True}"])
def test_sigint_cancels_acquire(address: str, client: fairlock.Client, options: str) -> None:
    with client.lock("key"):
        process = start(ACQUIRE, address, options)
        expect_line(process, "ready")
        until(lambda: client.inspect("key").waiters == 1)

        process.send_signal(signal.SIGINT)
        expect_line(process, "interrupted")
        expect_line(process, "still usable")
        until(lambda: client.inspect("key").waiters == 0)

    assert not client.inspect("key").held
    out, error = process.communicate(input="")
    assert (out, error, process.returncode) == ("", "", 0)


def test_sigint_while_connecting_raises_keyboard_interrupt() -> None:
    source = """
        import fairlock

        # Nothing listens on this port, so the call keeps retrying. The default `retry_for` of 3 s
        # could end it before the signal arrives.
        client = fairlock.Client("127.0.0.1:1", retry_for=60)
        try:
            print("ready", flush=True)  # The signal can arrive before this call returns.
            client.acquire("key", wait=60)
        except KeyboardInterrupt:
            print("interrupted", flush=True)
    """
    process = start(source)
    expect_line(process, "ready")
    time.sleep(CALL_START)

    process.send_signal(signal.SIGINT)
    expect_line(process, "interrupted")
    assert process.communicate(timeout=TIMEOUT) == ("", "")
    assert process.returncode == 0


def test_handler_without_exception_keeps_waiting(address: str, client: fairlock.Client) -> None:
    source = """
        import signal, fairlock

        signal.signal(signal.SIGUSR1, lambda *_: print("handled", flush=True))
        with fairlock.Client().lock("key"):
            print("acquired", flush=True)
    """
    lock = client.acquire("key")
    process = start(source, address)
    until(lambda: client.inspect("key").waiters == 1)

    process.send_signal(signal.SIGUSR1)
    expect_line(process, "handled")
    assert client.inspect("key").waiters == 1

    lock.release()
    expect_line(process, "acquired")
    assert process.wait(TIMEOUT) == 0
    process.communicate()


def test_sigint_racing_with_grant_leaks_no_lock(address: str, client: fairlock.Client) -> None:
    """The lock must be released wherever the `with` statement is interrupted."""
    source = """
        import signal, sys, threading, time, fairlock

        # The delays go from 0 to 1 ms, so that the signal arrives at different points of the loop.
        DELAYS = [step * 20e-6 for step in range(50)]
        # The lease outlasts the test, so a missed release blocks the next acquire.
        LEASE = 3600

        client = fairlock.Client()
        client.connect()
        interrupts = 0
        main = threading.main_thread().ident

        while interrupts < int(sys.argv[1]):
            delay = DELAYS[interrupts % len(DELAYS)]

            def interrupt():
                time.sleep(delay)
                signal.pthread_kill(main, signal.SIGINT)

            timer = threading.Thread(target=interrupt)

            try:
                try:
                    timer.start()
                    while True:
                        with client.lock("key", lease=LEASE):
                            pass
                finally:
                    timer.join()
            except KeyboardInterrupt:
                interrupts += 1
        print(interrupts, flush=True)
    """
    interrupts = 100  # Each delay is used twice.
    hang_timeout = 120  # A generous margin for a busy machine.
    process = start(source, address, str(interrupts))
    out, error = process.communicate(timeout=hang_timeout)
    assert (out, error, process.returncode) == (f"{interrupts}\n", "", 0)

    until(lambda: not client.inspect("key").held)
    assert client.inspect("key").waiters == 0


def test_interrupted_scope_releases_referenced_lock(address: str) -> None:
    """The variables outlive the statement, so garbage collection cannot hide a missed release."""
    source = """
        import signal, sys, fairlock

        signal.signal(signal.SIGALRM, signal.default_int_handler)
        scope = fairlock.Client().lock("key", wait=float(sys.argv[1]))
        # Connect and bind `lock` before the first interrupt.
        with scope as lock:
            pass

        # The delays of up to 1 ms interrupt the inner loop at different points.
        for microseconds in range(1, 1001):
            try:
                signal.setitimer(signal.ITIMER_REAL, microseconds / 1e6)
                while True:
                    with scope as lock:
                        pass
            except KeyboardInterrupt:
                assert not lock.held
    """
    result = run(source, address, str(TIMEOUT))
    assert (result.returncode, result.stderr) == (0, "")


def test_signal_interrupts_wait_lost(address: str) -> None:
    source = """
        import signal, sys, fairlock

        signal.signal(signal.SIGALRM, signal.default_int_handler)
        # The lease outlasts the test, so only the signal can end the wait.
        lock = fairlock.Client().acquire("key", lease=600)
        try:
            signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
            lock.wait_lost()
        except KeyboardInterrupt:
            print(lock.held)
    """
    assert run(source, address, str(CALL_START)).stdout == "True\n"


def test_sigint_during_acquire_ends_asyncio_run_cleanly(
    address: str, client: fairlock.Client
) -> None:
    source = """
        import asyncio, signal, fairlock

        async def main():
            # asyncio.run() misses a signal that arrives just before the loop starts to wait,
            # unless the loop has a wakeup descriptor. Any handler gives it one.
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
            async with fairlock.AsyncClient() as client:
                async with client.lock("key"):
                    pass

        try:
            asyncio.run(main())
        except KeyboardInterrupt:
            print("interrupted", flush=True)
    """
    with client.lock("key"):
        process = start(source, address)
        until(lambda: client.inspect("key").waiters == 1)

        process.send_signal(signal.SIGINT)
        expect_line(process, "interrupted")
        assert process.wait(TIMEOUT) == 0
        assert process.communicate() == ("", "")
        assert client.inspect("key").waiters == 0
