"""The blocking client."""

import asyncio
import contextvars
import ctypes
import dataclasses
import json
import logging
import math
import pickle
import signal
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest

import fairlock
from conftest import SHORT_LEASE, TIMEOUT, run, until


def test_lock_lifecycle(client: fairlock.Client, other: fairlock.Client) -> None:
    with client.lock("order:42", lease=600, wait=60) as lock:
        assert isinstance(lock, fairlock.Lock)
        assert (lock.key, lock.lease, lock.held, lock.lost_reason) == ("order:42", 600, True, None)
        assert 500 < lock.remaining <= 600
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


def test_release_result(client: fairlock.Client, other: fairlock.Client) -> None:
    lock = client.acquire("key")
    assert lock.release() is True
    assert lock.release() is True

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
    longest = "k" * 512
    keys: list[str | bytes] = ["a", "ключ ☃", "with space\n%", b"a", b"\x00\xff", longest]
    for key in keys:
        with client.lock(key) as lock:
            exact = key.encode() if isinstance(key, str) else key
            with pytest.raises(fairlock.WaitTimeout) as error:
                client.acquire(key, blocking=False)
            for result in lock, client.holders(key).first[0], error.value:
                assert (result.key, result.key_bytes) == (exact.decode(errors="replace"), exact)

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
        fairlock.Client(address).acquire("key", lease=3, keep_alive=True, on_lost=reasons.append)
    assert caught[0].filename == __file__

    # The wait outlasts the lease, so the discarded lock is still being renewed.
    with pytest.raises(fairlock.WaitTimeout):
        other.acquire("key", wait=3.2)

    assert other.force_release("key")
    until(lambda: reasons == ["taken"])


def test_discards_share_one_entry_in_the_warning_registry(client: fairlock.Client) -> None:
    with pytest.warns(RuntimeWarning) as caught:
        for key in "a", "b":
            client.acquire(key, lease=60)
    assert len({str(warning.message) for warning in caught}) == 1


def test_asynchronous_exception_ends_wait(client: fairlock.Client, other: fairlock.Client) -> None:
    with other.lock("key"), ThreadPoolExecutor(1) as pool:
        thread = ctypes.c_ulong(pool.submit(threading.get_ident).result())
        waiting = pool.submit(client.acquire, "key", wait=60)
        until(lambda: other.inspect("key").waiters == 1)

        ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(ZeroDivisionError))
        assert isinstance(waiting.exception(TIMEOUT), ZeroDivisionError)
        until(lambda: other.inspect("key").waiters == 0)


def test_detach_and_attach(client: fairlock.Client, other: fairlock.Client) -> None:
    token = client.acquire("key").detach()
    client.close()

    with other.attach("key", token, lease=60) as lock:
        lock.check()
        assert lock.token > token
        assert lock.remaining > 40

    assert not other.locked("key")
    assert not other.force_release("key")
    with pytest.raises(ValueError):
        lock.check()
    with pytest.raises(fairlock.LockLost):
        other.attach("key", token)


def test_namespace(address: str, other: fairlock.Client) -> None:
    with fairlock.Client(address, namespace="app:") as client, client.lock("key") as lock:
        assert other.locked("app:key")
        assert not other.locked("key")
        assert [held.key for held in client.locks().locks] == [lock.key] == ["key"]
        assert repr(client) == f"<fairlock.Client {address} namespace 'app:'>"


@pytest.mark.parametrize("in_url", [True, False])
def test_secret_is_not_shown(address: str, in_url: bool) -> None:
    servers = f"fairlock://user:hunter2@{address}" if in_url else address
    for kind in (fairlock.Client, fairlock.AsyncClient):
        client = kind(servers, secret=None if in_url else "hunter2")
        for value in (client, client.lock("key"), client.election("key")):
            with pytest.raises(TypeError, match="secret_file") as caught:
                pickle.dumps(value)
            assert "hunter2" not in f"{value} {value!r} {caught.value!r}"


def test_url() -> None:
    with (
        fairlock.Server(secret="hunter2") as server,
        fairlock.Client(f"fairlock://hunter2@{server.address}") as client,
        client.lock("key"),
    ):
        assert repr(client) == f"<fairlock.Client {server.address}>"
        assert "hunter2" not in repr(server)


def test_loss_is_logged(client: fairlock.Client, caplog: pytest.LogCaptureFixture) -> None:
    def logged() -> set[tuple[str, str, str]]:
        return {(r.name, r.levelname, vars(r)["fairlock_key"]) for r in caplog.records}

    client.acquire("expired %s", lease=SHORT_LEASE)
    with client.lock("taken", raise_on_lost=False):
        client.force_release("taken")
    until(lambda: logged() >= {("fairlock", "WARNING", key) for key in ("expired %s", "taken")})


def test_renew(client: fairlock.Client) -> None:
    lock = client.acquire("key", lease=50)
    lock.renew(600)
    assert lock.lease == 50  # Only this renewal is longer.
    assert lock.remaining > 500

    # A renewal with the shorter lease does not shorten the remaining time.
    lock.renew()
    remaining = client.inspect("key").remaining
    assert remaining is not None
    assert remaining > 500
    lock.release()


def test_try_acquire(client: fairlock.Client, other: fairlock.Client) -> None:
    lock = client.try_acquire("key", lease=600)
    assert lock is not None
    assert lock.lease == 600
    assert other.try_acquire("key") is None

    lock.release()
    with other.try_acquire("key") or pytest.fail("the key is free"):
        pass


def test_deadline(client: fairlock.Client, other: fairlock.Client) -> None:
    assert client.acquire("key", deadline=math.inf).release()

    with client.lock("key", deadline=time.monotonic() - 1):
        for seconds in (-1, 0.0001, 0.2):
            deadline = time.monotonic() + seconds
            with pytest.raises(fairlock.WaitTimeout):
                other.acquire("key", deadline=deadline)
            assert time.monotonic() >= deadline

        # Not rounded down to 0, which means no limit.
        with pytest.raises(fairlock.WaitTimeout):
            other.acquire("key", wait=1e-12)


def test_results_are_frozen(client: fairlock.Client) -> None:
    state: Any = client.inspect("key")
    with pytest.raises(dataclasses.FrozenInstanceError):
        state.held = True
    with pytest.raises(TypeError):
        iter(state)
    assert pickle.loads(pickle.dumps(state)) == state


def test_results_convert_to_json(client: fairlock.Client) -> None:
    def to_json(result: Any) -> Any:
        return json.loads(json.dumps(dataclasses.asdict(result)))

    election = client.election("café")
    with election.campaign("a:80"), client.lock(b"\xfe"), client.lock(b"\xff", value=b"\xfd"):
        assert to_json(election.leader())["value"] == "a:80"
        assert to_json(client.inspect("café"))["value"] == "a:80"
        assert to_json(client.holders("café"))["first"][0]["key"] == "café"
        assert to_json(client.waiters("café"))["count"] == 0
        assert to_json(client.status())["role"] == "active"

        pages = [to_json(client.locks(limit=1))]
        while pages[-1]["next"] is not None:
            pages.append(to_json(client.locks(after=pages[-1]["next"], limit=1)))
        assert all(page["next"].isascii() for page in pages[:-1])
        with pytest.raises(ValueError, match="after must be the cursor of a page, got 'café'"):
            client.locks(after="café")

        keys = [lock["key"] for page in pages for lock in page["locks"]]
        assert sorted(keys) == ["café", "\ufffd", "\ufffd"]

        # JSON loses the binary key and value, but pickling keeps them.
        binary = pickle.loads(pickle.dumps(client.holders(b"\xff").first[0]))
        assert (binary.key_bytes, binary.value_bytes) == (b"\xff", b"\xfd")


def test_pickling(address: str, other: fairlock.Client) -> None:
    client = fairlock.Client(address, namespace="app:", name="original")
    copy, scope = pickle.loads(pickle.dumps((client, client.lock("key", lease=600))))
    with copy, scope as lock:
        assert copy.locked("key")
        assert lock.lease == 600
        assert other.inspect("app:key").name == "original"
        with pytest.raises(TypeError, match="detach"):
            pickle.dumps(lock)

    assert type(pickle.loads(pickle.dumps(fairlock.AsyncClient(address)))) is fairlock.AsyncClient
    assert type(pickle.loads(pickle.dumps(client.lock(str)))) is fairlock.LockScope


def test_admin_queries(client: fairlock.Client, other: fairlock.Client) -> None:
    locks = [client.acquire(f"job:{number}") for number in range(3)]
    binary = client.acquire(b"\xff")
    waiting = threading.Thread(target=lambda: other.acquire("job:0").release(), daemon=True)
    waiting.start()
    until(lambda: client.inspect("job:0").waiters == 1)

    waiters = client.waiters("job:0")
    assert waiters.count == 1
    assert [(waiter.position, waiter.name) for waiter in waiters.first] == [(1, "other client")]

    page = client.locks("job:")
    assert sorted((lock.key, lock.token, lock.waiters) for lock in page.locks) == [
        (lock.key, lock.token, int(lock.key == "job:0")) for lock in locks
    ]
    assert page.next is None

    keys: list[object] = []
    after: str | None = None
    while True:
        page = client.locks(after=after, limit=1)
        keys += [lock.key_bytes for lock in page.locks]
        if page.next is None:
            break
        after = page.next
    assert len(keys) == 4
    assert set(keys) == {b"job:0", b"job:1", b"job:2", b"\xff"}

    status = client.status()
    assert (status.role, status.held, status.waiting) == ("active", 4, 1)

    assert client.renew("job:1", locks[1].token, 90) is True
    assert client.release("job:0", locks[0].token) is True
    assert client.release("job:0", locks[0].token) is False
    waiting.join()
    binary.release()


def test_on_lost_is_called_once(client: fairlock.Client, other: fairlock.Client) -> None:
    reasons: list[str] = []
    taken = client.acquire("key", lease=30, on_lost=reasons.append)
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
    client.close()
    time.sleep(0.05)
    assert reasons == ["expired", "taken"]


def test_on_lost_has_application_signal_mask(client: fairlock.Client) -> None:
    """The I/O thread blocks all signals. A callback's subprocesses must not inherit that mask."""

    masks: SimpleQueue[Any] = SimpleQueue()
    lock = client.acquire(
        "key",
        lease=SHORT_LEASE,
        on_lost=lambda reason: masks.put(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    )

    assert masks.get(timeout=TIMEOUT) == signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert not lock.held


def test_close_releases_no_lock(client: fairlock.Client, other: fairlock.Client) -> None:
    outside = client.acquire("outside")
    with client.acquire_all(["a", "b"]) as inside:
        client.close()
        inside.renew()
        assert {lock.key for lock in other.locks().locks} == {"a", "b", "outside"}
    client.close()
    assert outside.release()
    assert not other.locks().locks


def test_on_lost_is_not_called_after_release(client: fairlock.Client) -> None:
    reasons: list[str] = []
    with client.lock("key", lease=2, on_lost=reasons.append):
        pass
    # Callbacks run in order, and this lease ends later.
    client.acquire("later", lease=2, on_lost=lambda _: reasons.append("later"))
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

    with client.lock("key"):
        pass


def test_on_lost_exit_is_reported(client: fairlock.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    reported: SimpleQueue[Any] = SimpleQueue()
    monkeypatch.setattr("threading.excepthook", reported.put)
    client.acquire("key", lease=SHORT_LEASE, on_lost=sys.exit)
    error = reported.get(timeout=TIMEOUT).exc_value
    assert isinstance(error, RuntimeError)
    assert isinstance(error.__cause__, SystemExit)


def test_on_lost_has_callers_context(client: fairlock.Client) -> None:
    request = contextvars.ContextVar[int]("request")
    seen: SimpleQueue[object] = SimpleQueue()
    request.set(42)
    with client.lock(
        "key",
        on_lost=lambda _: seen.put((request.get(), fairlock.current_lock())),
        raise_on_lost=False,
    ) as lock:
        client.force_release("key")
        assert seen.get(timeout=TIMEOUT) == (42, lock)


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
        client.acquire("first", lease=SHORT_LEASE)
        assert blocked.wait(TIMEOUT)
        client.acquire("second", lease=SHORT_LEASE, on_lost=lambda _: lost.set())
        assert lost.wait(TIMEOUT)
    finally:
        logging.getLogger("fairlock").removeHandler(handler)
        resume.set()


def test_debug_level_enables_lock_records(
    client: fairlock.Client, caplog: pytest.LogCaptureFixture
) -> None:
    def records() -> list[dict[str, Any]]:
        return [vars(r) for r in caplog.records if vars(r).get("fairlock_key") == "timed"]

    scope = client.lock("timed")
    # The level changes after this acquire, so only the second block is logged.
    with scope:
        caplog.set_level(logging.DEBUG, "fairlock")
    with scope as lock:
        time.sleep(0.05)

    until(lambda: len(records()) >= 2)
    events = [(r["fairlock_event"], r["fairlock_outcome"], r["fairlock_token"]) for r in records()]
    assert events == [
        ("acquire", "granted", lock.token),
        ("release", "released", lock.token),
    ]
    assert 0.05 <= records()[1]["fairlock_duration"] < 50


def test_callbacks_share_one_thread(address: str) -> None:
    def callback_threads() -> int:
        return [thread.name for thread in threading.enumerate()].count("fairlock-callbacks")

    count = 100
    reasons: list[str] = []
    first = threading.Event()
    resume = threading.Event()

    def on_lost(reason: str) -> None:
        first.set()
        assert resume.wait(120)
        reasons.append(reason)

    # The first callback blocks, and the others wait for it instead of starting threads.
    client = fairlock.Client(address)
    locks = [client.acquire(f"key:{n}", on_lost=on_lost) for n in range(count)]
    for lock in locks:
        assert client.force_release(lock.key)
    assert first.wait(TIMEOUT)
    until(lambda: all(lock.lost_reason == "taken" for lock in locks))
    assert (callback_threads(), reasons) == (1, [])

    resume.set()
    until(lambda: reasons == ["taken"] * count)

    # Another client uses the same thread.
    with fairlock.Client(address) as second:
        lock = second.acquire("key", on_lost=on_lost)
        second.force_release("key")
        until(lambda: len(reasons) == count + 1)

    assert callback_threads() == 1
    assert lock.lost_reason == "taken"


@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS and /proc")
def test_on_lost_when_threads_are_exhausted(address: str) -> None:
    source = """
        import resource, time
        import fairlock

        reasons = []
        client = fairlock.Client()
        locks = [client.acquire(f"key:{n}", on_lost=reasons.append) for n in range(3)]

        # Leave 1 MiB of address space, which is too little for another thread stack.
        with open("/proc/self/statm") as statm:
            pages = int(statm.read().split()[0])
        limit = pages * resource.getpagesize() + (1 << 20)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))

        for lock in locks:
            client.force_release(lock.key)
        deadline = time.monotonic() + 20
        while len(reasons) < 3:
            assert time.monotonic() < deadline, reasons
            time.sleep(0.01)
        assert reasons == ["taken"] * 3, reasons
        print("done")
    """
    result = run(source, address)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr


def test_default_row_limit(fake_server: Any) -> None:
    def list_nothing(fields: list[str]) -> str | None:
        """Reply with no rows to a request for waiters (W) or locks (L)."""
        if fields[0] not in "WL":
            return None
        command, key, *_, tag = fields
        return f"{command} {key} 0 {tag}"

    server = fake_server(list_nothing)

    async def query() -> None:
        async with fairlock.AsyncClient(server.address) as client:
            await client.waiters("key")
            await client.locks()

    with fairlock.Client(server.address) as client:
        client.waiters("key")
        client.locks()
    asyncio.run(query())

    requests = [line.rsplit(" ", 1)[0] for line in server.lines if line[0] in "WL"]
    assert requests == ["W key 1000", "L - 1000"] * 2


def test_wait_lost_returns_reason(client: fairlock.Client) -> None:
    lock = client.acquire("key", lease=SHORT_LEASE)
    assert lock.wait_lost() == "expired"
    assert lock.wait_lost(0) == lock.lost_reason == "expired"


def test_wait_lost_timeout(client: fairlock.Client) -> None:
    with client.lock("key") as lock:
        assert lock.wait_lost(0) is None
        start_time = time.monotonic()
        assert lock.wait_lost(timeout=0.25) is None
        assert time.monotonic() - start_time >= 0.25
        assert lock.held


def test_wait_lost_ends_on_release(client: fairlock.Client) -> None:
    lock = client.acquire("key", lease=600)
    timer = threading.Timer(0.1, lock.release)
    timer.start()
    assert lock.wait_lost() == "released"
    assert not lock.held
    timer.join()
    assert lock.wait_lost(0) == "released"


def test_on_lost_in_scope_without_variable(client: fairlock.Client) -> None:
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


def test_keep_alive_while_gil_is_held(client: fairlock.Client, other: fairlock.Client) -> None:
    reasons: list[str] = []
    with client.lock("key", lease=3, keep_alive=True, on_lost=reasons.append) as lock:
        deadline = time.monotonic() + 4.5  # Longer than the lease.
        while time.monotonic() < deadline:
            # sum() holds the GIL for the whole call.
            sum(range(1_000_000))
        assert lock.held
        assert other.inspect("key").token == lock.token
    assert reasons == []


def test_on_lost_is_collected_after_loss(client: fairlock.Client) -> None:
    class Work:
        def __init__(self) -> None:
            self.lock = client.acquire("key", lease=SHORT_LEASE, on_lost=self.stop)

        def stop(self, reason: str) -> None: ...

    reference = weakref.ref(Work())
    until(lambda: reference() is None)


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
                time.sleep(0)
                counter = before + 1

    threads = [threading.Thread(target=work, daemon=True) for _ in range(thread_count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert counter == thread_count * increments


def test_waiting_releases_gil(client: fairlock.Client, other: fairlock.Client) -> None:
    lock = client.acquire("key")
    acquired: list[fairlock.Lock] = []
    thread = threading.Thread(target=lambda: acquired.append(client.acquire("key")), daemon=True)
    thread.start()
    until(lambda: other.inspect("key").waiters == 1)

    lock.release()
    thread.join()
    assert acquired[0].token > lock.token


def test_connect(client: fairlock.Client) -> None:
    client.connect()


def test_repr(client: fairlock.Client, fairlock_server: fairlock.Server) -> None:
    lock = client.acquire("key")
    assert repr(lock) == f"<fairlock.Lock 'key' token {lock.token} held>"
    lock.release()
    assert "not held" in repr(lock)

    assert fairlock_server.address in repr(client)
    assert fairlock_server.address in repr(fairlock_server)
