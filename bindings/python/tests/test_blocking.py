"""The blocking client: acquiring, renewing and releasing locks."""

import ctypes
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import fairlock
from conftest import DEFAULT_LEASE, MAX_KEY_BYTES, TIMEOUT, until

# Outlasts any test, and is easy to tell from the default lease.
LONG_LEASE = 600
# A lower bound on what is left of a fresh `LONG_LEASE`, with a wide margin for a busy machine.
MOST_OF_LONG_LEASE = 500
# Short enough for a test to outwait, but long enough to be renewed in time on a busy machine.
RENEWED_LEASE = 3


def test_connect(client: fairlock.Client) -> None:
    """With a reachable server, it neither hangs nor raises. test_errors.py covers its failures."""
    client.connect()


def test_scope_holds_its_lock_until_the_block_ends(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    with client.lock("order:42", lease=LONG_LEASE, wait=TIMEOUT) as lock:
        assert isinstance(lock, fairlock.Lock)
        assert lock.key == "order:42"
        assert lock.lease == LONG_LEASE
        assert lock.held is True
        assert lock.lost_reason is None
        assert MOST_OF_LONG_LEASE < lock.remaining <= LONG_LEASE

        state = other.inspect("order:42")
        assert state.held
        assert state.token == lock.token
        assert state.name == "test client"
        assert other.try_acquire("order:42") is None

    assert not lock.held
    assert lock.remaining == 0
    assert not other.inspect("order:42").held


def test_lock_is_context_manager(client: fairlock.Client) -> None:
    with client.acquire("key") as lock:
        assert lock.held
    assert not lock.held


def test_release_returns_whether_lock_was_still_held(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    lock = client.acquire("key")
    assert lock.release() is True
    assert lock.release() is True  # A second call repeats the first result.

    lock = client.acquire("key")
    assert other.release("key", lock.token) is True
    assert lock.release() is False


def test_release_from_another_thread(client: fairlock.Client, other: fairlock.Client) -> None:
    lock = client.acquire("key")
    thread = threading.Thread(target=lock.release, daemon=True)
    thread.start()
    thread.join()
    assert not other.inspect("key").held


def test_keys_are_text_and_bytes(client: fairlock.Client) -> None:
    longest = "k" * MAX_KEY_BYTES
    keys: list[str | bytes] = ["a", "ключ ☃", "with space\n%", b"a", b"\x00\xff", longest]
    for key in keys:
        exact = key.encode() if isinstance(key, str) else key
        text = exact.decode(errors="replace")

        with client.lock(key) as lock:
            with pytest.raises(fairlock.WaitTimeout) as error:
                client.acquire(key, blocking=False)

            # The lock, a query and an error each report the key in both forms.
            for result in lock, client.holders(key).first[0], error.value:
                assert (result.key, result.key_bytes) == (text, exact)

    # Text and its UTF-8 encoding are the same key.
    with client.lock("same") as lock:
        assert client.inspect(b"same").token == lock.token


def test_scope_releases_on_exception(client: fairlock.Client) -> None:
    with pytest.raises(ZeroDivisionError):
        with client.lock("key"):
            1 / 0  # noqa: B018
    assert not client.inspect("key").held


def test_scope_is_reusable_but_not_reentrant(client: fairlock.Client) -> None:
    scope = client.lock("key")
    for _ in range(2):
        with scope:
            with pytest.raises(fairlock.WouldDeadlock):
                scope.__enter__()

    with pytest.raises(RuntimeError, match="not been entered"):
        scope.__exit__(None, None, None)


def test_discarded_lock_stays_held(address: str, other: fairlock.Client) -> None:
    reasons: list[str] = []
    with pytest.warns(RuntimeWarning, match="a lock was discarded") as caught:
        # Neither the lock nor its client is kept.
        fairlock.Client(address).acquire(
            "key", lease=RENEWED_LEASE, keep_alive=True, on_lost=reasons.append
        )
    assert caught[0].filename == __file__

    # The wait outlasts the lease, so the discarded lock is still being renewed.
    with pytest.raises(fairlock.WaitTimeout):
        other.acquire("key", wait=RENEWED_LEASE + 0.2)

    assert other.force_release("key")
    until(lambda: reasons == ["taken"])


def test_discards_share_one_entry_in_the_warning_registry(client: fairlock.Client) -> None:
    """`warnings` keeps every distinct text forever, so the text must not contain the key."""
    keys = ["a", "b"]
    with pytest.warns(RuntimeWarning) as caught:
        for key in keys:
            client.acquire(key, lease=LONG_LEASE)

    assert len(caught) >= len(keys)
    assert len({str(warning.message) for warning in caught}) == 1


def test_asynchronous_exception_ends_wait(client: fairlock.Client, other: fairlock.Client) -> None:
    """Time limits such as Dramatiq's raise an exception in another thread in this way."""
    with other.lock("key"), ThreadPoolExecutor(1) as pool:
        thread_id = pool.submit(threading.get_ident).result()
        # The limit only frees the pool's thread if the test fails.
        waiting = pool.submit(client.acquire, "key", wait=3 * TIMEOUT)
        until(lambda: other.inspect("key").waiters == 1)

        ctypes.pythonapi.PyThreadState_SetAsyncExc(
            ctypes.c_ulong(thread_id), ctypes.py_object(ZeroDivisionError)
        )
        assert isinstance(waiting.exception(TIMEOUT), ZeroDivisionError)
        until(lambda: other.inspect("key").waiters == 0)


def test_another_client_can_attach_a_detached_lock(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    token = client.acquire("key").detach()
    client.close()

    with other.attach("key", token, lease=LONG_LEASE) as lock:
        lock.check()
        assert lock.token > token
        assert lock.remaining > MOST_OF_LONG_LEASE  # The original lease was the default.

    # The exit has released the lock, so neither it nor the old token is usable.
    assert not other.locked("key")
    assert not other.force_release("key")
    with pytest.raises(ValueError):
        lock.check()
    with pytest.raises(fairlock.LockLost):
        other.attach("key", token)


def test_renew_extends_but_never_shortens(client: fairlock.Client) -> None:
    lock = client.acquire("key", lease=DEFAULT_LEASE)
    lock.renew(LONG_LEASE)
    assert lock.lease == DEFAULT_LEASE  # Only this renewal is longer.
    assert lock.remaining > MOST_OF_LONG_LEASE

    # A renewal with the shorter lease does not shorten the remaining time.
    lock.renew()
    remaining = client.inspect("key").remaining
    assert remaining is not None
    assert remaining > MOST_OF_LONG_LEASE
    lock.release()


def test_try_acquire_returns_none_while_key_is_held(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    lock = client.try_acquire("key", lease=LONG_LEASE)
    assert lock is not None
    assert lock.lease == LONG_LEASE
    assert other.try_acquire("key") is None

    lock.release()
    successor = other.try_acquire("key")
    assert successor is not None
    assert successor.release()


def test_wait_never_ends_before_its_deadline(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    # An infinite deadline is valid.
    lock = client.acquire("key", deadline=math.inf)
    assert lock.release()

    # A past deadline still makes one attempt.
    with client.lock("key", deadline=time.monotonic() - 1):
        # These deadlines are in the past, less than a millisecond away, and ordinary.
        for seconds in (-1, 0.0001, 0.2):
            deadline = time.monotonic() + seconds
            with pytest.raises(fairlock.WaitTimeout):
                other.acquire("key", deadline=deadline)
            assert time.monotonic() >= deadline

        # Not rounded down to 0, which means no limit.
        with pytest.raises(fairlock.WaitTimeout):
            other.acquire("key", wait=1e-12)


def test_close_releases_no_lock(client: fairlock.Client, other: fairlock.Client) -> None:
    outside = client.acquire("outside")
    with client.acquire_all(["a", "b"]) as inside:
        client.close()
        inside.renew()
        assert {lock.key for lock in other.locks().locks} == {"a", "b", "outside"}

    client.close()  # A second close releases nothing either.
    assert outside.release()
    assert not other.locks().locks


def test_keep_alive_while_gil_is_held(client: fairlock.Client, other: fairlock.Client) -> None:
    # Unlike `CDLL`, `PyDLL` does not release the GIL during a call.
    sleep_with_gil = ctypes.PyDLL(None).sleep

    reasons: list[str] = []
    with client.lock("key", lease=RENEWED_LEASE, keep_alive=True, on_lost=reasons.append) as lock:
        sleep_with_gil(RENEWED_LEASE + 2)  # Without a renewal, the lease would expire.
        assert lock.held
        assert other.inspect("key").token == lock.token
    assert reasons == []


def test_threads_share_client(client: fairlock.Client) -> None:
    thread_count = 8
    increments = 50
    counter = 0
    scope = client.lock("counter")

    def work() -> None:
        nonlocal counter
        for _ in range(increments):
            with scope:
                before = counter
                time.sleep(0)  # Lets another thread run between the read and the write.
                counter = before + 1

    threads = [threading.Thread(target=work, daemon=True) for _ in range(thread_count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert counter == thread_count * increments


def test_waiting_releases_gil(client: fairlock.Client, other: fairlock.Client) -> None:
    """If the waiting thread kept the GIL, this thread could never release the lock."""
    lock = client.acquire("key")
    acquired: list[fairlock.Lock] = []
    thread = threading.Thread(target=lambda: acquired.append(client.acquire("key")), daemon=True)
    thread.start()
    until(lambda: other.inspect("key").waiters == 1)

    lock.release()
    thread.join()
    assert acquired[0].token > lock.token


def test_repr_shows_lock_state_and_server_address(
    client: fairlock.Client, fairlock_server: fairlock.Server
) -> None:
    lock = client.acquire("key")
    assert repr(lock) == f"<fairlock.Lock 'key' token {lock.token} held>"
    lock.release()
    assert "not held" in repr(lock)

    assert fairlock_server.address in repr(client)
    assert fairlock_server.address in repr(fairlock_server)


def test_token_is_read_only(client: fairlock.Client) -> None:
    with client.lock("key") as lock, pytest.raises(AttributeError):
        lock.token = 1  # type: ignore[misc]
