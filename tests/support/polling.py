"""Polling for the pytest suites."""

import time


def wait_for(probe, what="the condition", timeout=40, ignore=()):
    """Return the first true result of `probe`, which may raise the exceptions in `ignore`."""
    deadline = time.monotonic() + timeout
    error = None
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
        except ignore as raised:
            error = raised
        time.sleep(0.05)
    raise AssertionError(f"timed out after {timeout} s waiting for {what}") from error
