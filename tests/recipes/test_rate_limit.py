"""The recipe that limits a rate with a semaphore and `min_hold`."""

import time
from concurrent.futures import ThreadPoolExecutor

from harness import import_recipe

CALLS_PER_SECOND = 10  # The recipe's limit.
CLOCK_MARGIN = 0.01  # Seconds. The server rounds times to milliseconds.


def test_rate_limit_allows_at_most_ten_calls_per_second(sandbox, client, monkeypatch):
    rate_limit = import_recipe("rate_limit", sandbox, monkeypatch)
    start = time.monotonic()

    def call(address):
        assert rate_limit.geocode(address) == f"coordinates of {address}"
        return time.monotonic() - start

    # More calls run at once than the limit allows.
    with rate_limit.client, ThreadPoolExecutor(CALLS_PER_SECOND + 5) as pool:
        times = sorted(pool.map(call, range(3 * CALLS_PER_SECOND)))

    # Each group of calls starts a second after the previous one.
    for index, elapsed in enumerate(times):
        due = index // CALLS_PER_SECOND
        assert elapsed > due - CLOCK_MARGIN, f"call {index} was early"

    # The last group is due after 2 s. The rest is a margin for a busy machine.
    assert times[-1] < 10
