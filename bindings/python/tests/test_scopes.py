"""A scope's block: its entry, the renewal of its lock, and its exit."""

import asyncio
import gc
import re
import weakref
from functools import partial
from typing import Any
from unittest import mock

import pytest

import fairlock
from async_helpers import both, resolve
from conftest import DEFAULT_LEASE, SHORT_LEASE, TIMEOUT, until


@pytest.mark.slow
def test_lock_without_a_lease_renews_itself(client: fairlock.Client) -> None:
    # A lock is renewed after a third of its lease, or up to a 24th of it earlier (Leases 7). Just
    # then, a renewed lock has nearly its whole lease left, and any other about two thirds. The
    # margins allow for a busy machine.
    margin = 5
    renewed = DEFAULT_LEASE - margin
    not_renewed = DEFAULT_LEASE * (2 / 3 + 1 / 24) + 1

    def remaining_on_server(key: str) -> float:
        return client.inspect(key).remaining or 0

    with (
        client.lock("explicit", lease=DEFAULT_LEASE) as explicit,
        client.lock("disabled", keep_alive=False) as disabled,
        client.acquire("acquired") as acquired,
        client.lock("default") as default,
    ):
        # A discarded lock is renewed only if the caller has asked for that.
        with pytest.warns(RuntimeWarning, match="is not being renewed"):
            client.acquire("forgotten")
        with pytest.warns(RuntimeWarning, match="is still being renewed"):
            client.acquire("kept", keep_alive=True)

        # Wait for the renewal of "kept", which was acquired last.
        until(lambda: remaining_on_server("kept") > explicit.remaining + margin)
        # The replies to the other renewals of its batch can still be in flight.
        until(lambda: min(default.remaining, acquired.remaining) > explicit.remaining + margin)

        assert default.remaining > renewed
        assert acquired.remaining > renewed
        assert explicit.remaining < not_renewed
        assert disabled.remaining < not_renewed
        assert 0 < remaining_on_server("forgotten") < not_renewed


def test_close_ends_leadership_but_keeps_key_until_exit(
    client: fairlock.Client, other: fairlock.Client
) -> None:
    with pytest.raises(fairlock.LockLost, match="closed"):
        with client.election("key").campaign("value") as leadership:
            client.close()
            assert leadership.wait_lost() == "closed"
            # The key stays held until the leader's block ends.
            assert other.locked("key")

    other.acquire("key", wait=TIMEOUT).release()


def test_misuse_error_names_the_right_api(client: Any) -> None:
    async def main() -> None:
        async with client.lock("key"):
            pass

    with pytest.raises(TypeError, match="AsyncClient"):
        asyncio.run(main())
    with pytest.raises(TypeError, match=r"use acquire\(\)"):
        client.try_acquire("key", wait=5)


@both
async def test_max_hold_needs_renewal(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", max_hold=60):
        pass
    with pytest.raises(ValueError, match="max_hold"):
        async with scope("key", max_hold=60, keep_alive=False):
            pass


@both
async def test_exit_raises_after_expiry(scope: Any, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost) as error:
        async with scope("key", lease=SHORT_LEASE) as lock:
            await resolve(lock.wait_lost())
            with pytest.raises(fairlock.LockLost):
                lock.check()
    assert (error.value.key, error.value.reason) == ("key", "expired")


@both
async def test_exit_raises_after_forced_release(scope: Any, other: fairlock.Client) -> None:
    with pytest.raises(fairlock.LockLost) as error:
        async with scope("key"):
            assert other.force_release("key")
    assert error.value.reason == "taken"


@both
async def test_exit_reports_loss_of_unnamed_lock(scope: Any, other: fairlock.Client) -> None:
    """Without `as lock`, only the scope keeps the lock, and the record of its loss, alive."""
    with pytest.raises(fairlock.LockLost, match="expired"):
        async with scope("key", lease=SHORT_LEASE):
            while fairlock.current_lock().held:
                await asyncio.sleep(0.005)


@both
async def test_exit_can_ignore_loss(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", raise_on_lost=False):
        assert other.force_release("key")

    # Another exception takes precedence.
    with pytest.raises(ArithmeticError):
        async with scope("key"):
            assert other.force_release("key")
            raise ArithmeticError

    # An explicit release reports the loss, so the exit does not report it again.
    async with scope("key") as lock:
        assert other.force_release("key")
        assert await resolve(lock.release()) is False

    async with scope("key", lease=SHORT_LEASE) as lock:
        await resolve(lock.wait_lost())
        assert await resolve(lock.release()) is False


@both
async def test_exit_does_not_release_detached_lock(scope: Any, other: fairlock.Client) -> None:
    async with scope("key") as lock:
        token = lock.detach()
    assert other.inspect("key").token == token


@both
async def test_non_blocking_entry_fails_if_key_is_held(scope: Any, other: fairlock.Client) -> None:
    with other.lock("key", blocking=False), pytest.raises(fairlock.WaitTimeout) as error:
        async with scope("key", blocking=False):
            pass
    assert error.value.key == "key"


@both
async def test_min_hold_outlasts_the_block(scope: Any, other: fairlock.Client) -> None:
    async with scope("key", min_hold=600):  # Far longer than the test.
        pass
    assert other.locked("key")

    assert other.force_release("key")
    assert not other.locked("key")


def test_open_block_does_not_keep_its_task_alive(client: fairlock.Client) -> None:
    """Nothing else refers to the task. Collecting it closes its coroutine, which ends the block."""

    async def hold(entered: asyncio.Event) -> None:
        with client.lock("key"):
            entered.set()
            await asyncio.Event().wait()

    async def main() -> None:
        entered = asyncio.Event()
        task = weakref.ref(asyncio.create_task(hold(entered)))
        await entered.wait()
        gc.collect()
        assert task() is None
        assert not client.locked("key")

    asyncio.run(main())


@pytest.mark.parametrize("end", ["release", "detach", "lose"])
def test_entry_needs_held_lock(client: fairlock.Client, address: str, end: str) -> None:
    async def end_lock(lock: Any) -> None:
        match end:
            case "release":
                await resolve(lock.release())
            case "detach":
                lock.detach()
            case "lose":
                await resolve(lock.wait_lost())

    async def main() -> None:
        error = fairlock.LockLost if end == "lose" else ValueError
        lease = SHORT_LEASE if end == "lose" else DEFAULT_LEASE

        lock = client.acquire("blocking", lease=lease)
        await end_lock(lock)
        with pytest.raises(error), lock:
            pytest.fail("ran without the lock")

        async with fairlock.AsyncClient(address) as async_client:
            async_lock = await async_client.acquire("asyncio", lease=lease)
            await end_lock(async_lock)
            with pytest.raises(error):
                async with async_lock:
                    pytest.fail("ran without the lock")

    asyncio.run(main())


@both
async def test_interrupted_entry_ends_min_hold(scope: Any, other: fairlock.Client) -> None:
    """The interrupt arrives after the grant, while the scope registers `on_lost`."""
    with mock.patch("fairlock._base.BaseLock._listen", side_effect=KeyboardInterrupt):
        with pytest.raises(KeyboardInterrupt):
            async with scope("key", min_hold=600, on_lost=print):
                pytest.fail("ran after the interrupt")

    # The block never ran, so the key is free long before `min_hold` would end.
    other.acquire("key", wait=TIMEOUT).release()


def test_entry_fails_if_grant_was_lost(address: str, other: fairlock.Client) -> None:
    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:

            async def work() -> None:
                async with client.lock("key", lease=SHORT_LEASE, raise_on_lost=False):
                    pytest.fail("ran without the lock")

            # The task is granted the key as this block ends.
            with other.lock("key"):
                task = asyncio.create_task(work())
                while not (await client.inspect("key")).waiters:
                    pass

            other.acquire("key").release()  # Blocks the loop until the task's lease has expired.
            with pytest.raises(fairlock.LockLost):
                await task

    asyncio.run(main())


def test_blocking_entry_fails_if_grant_was_lost(
    client: fairlock.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_and_outwait_lease(call: Any) -> Any:
        """Stands in for a thread that is delayed between the grant and the scope's check."""
        lock = call.block(None)
        until(lambda: not lock.held)
        return lock

    monkeypatch.setattr("fairlock._lock.run", run_and_outwait_lease)
    with (
        pytest.raises(fairlock.LockLost),
        client.lock("key", lease=SHORT_LEASE, raise_on_lost=False),
    ):
        pytest.fail("ran without the lock")


@pytest.mark.parametrize("client_class", [fairlock.Client, fairlock.AsyncClient])
def test_only_a_waiting_scope_has_a_truth_value(address: str, client_class: Any) -> None:
    client = client_class(address)
    scopes = [
        ("use try_acquire()", partial(client.lock, "key")),
        ("use try_acquire()", partial(client.lock, "key", shared=True)),
        ("use try_acquire()", partial(client.semaphore, "key", limit=2)),
        ("enter it", partial(client.election("key").campaign, "value")),
        ("use try_acquire_all()", partial(client.lock_all, ["a", "b"])),
    ]

    for remedy, scope in scopes:
        with pytest.raises(TypeError, match=re.escape(f"; {remedy}")):
            bool(scope(blocking=False))

        # Programs in which locking is optional write `with scope or nullcontext():`.
        assert scope()
        assert scope(wait=5)
