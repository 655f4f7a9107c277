"""One scope in several threads or contexts. Each exit must end its own block."""

import asyncio
import contextvars
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor

import pytest

import fairlock


@pytest.mark.parametrize("loser_exits_first", [True, False])
def test_shared_scope_exits_own_lock(client: fairlock.Client, loser_exits_first: bool) -> None:
    """Two threads share a scope, and the first loses its lock to the second."""
    scope = client.lock("key")
    with ThreadPoolExecutor(1) as winner:
        with pytest.raises(fairlock.LockLost), scope:
            client.force_release("key")
            winners_lock = winner.submit(scope.__enter__).result()
            if not loser_exits_first:
                # Ending the loser's block would raise `LockLost`, which must not pass for the
                # expected one.
                winners_exit = winner.submit(scope.__exit__, None, None, None)
                assert winners_exit.exception() is None
                assert not winners_lock.held

        # The loser's exit never releases the winner's lock, so only the winner's own exit frees it.
        if loser_exits_first:
            assert winners_lock.held
            assert client.locked("key")
            winner.submit(scope.__exit__, None, None, None).result()

        assert not winners_lock.held
        assert not client.locked("key")


def test_scope_moves_between_threads(client: fairlock.Client) -> None:
    """Web frameworks run each half of a generator on any pool thread, in a copy of the context."""
    scope = client.lock("key")
    with ThreadPoolExecutor(1) as thread:
        contextvars.copy_context().run(scope.__enter__)

        # The block is open in another context, so this thread's next request must not reenter it.
        with pytest.raises(fairlock.WaitTimeout):
            client.lock("key", blocking=False, reentrant=True).__enter__()

        thread.submit(scope.__exit__, None, None, None).result()
    assert not client.locked("key")


def test_ambiguous_exit_raises(client: fairlock.Client) -> None:
    """In a new context, an exit cannot tell which of two open blocks it belongs to."""
    scope = client.semaphore("key", limit=2)
    with scope as own:
        moved = contextvars.Context().run(scope.__enter__)
        with pytest.raises(RuntimeError, match="2 open blocks"):
            contextvars.Context().run(scope.__exit__, None, None, None)
        assert own.held
        assert moved.held

    # The `with` statement has ended its own block. With one block left, an exit is unambiguous.
    assert moved.held
    assert not own.held
    scope.__exit__(None, None, None)
    assert not client.locked("key")


def test_exit_spares_inherited_block(address: str) -> None:
    """The finalizing task inherits the context of an open block, but must not end that block."""

    async def main() -> None:
        async with fairlock.AsyncClient(address) as client:
            scope = client.semaphore("key", limit=2)

            async def generator() -> AsyncGenerator[fairlock.AsyncLock]:
                async with scope as lock:
                    yield lock

            # Another task enters the generator's block, and leaves it open.
            abandoned = generator()
            await asyncio.ensure_future(anext(abandoned))

            async with scope as own:
                # This is how asyncio finalizes a generator, in whichever task collects it.
                with pytest.raises(RuntimeError, match="2 open blocks"):
                    await asyncio.ensure_future(abandoned.aclose())
                assert own.held

            # End the generator's block, which is now the only one.
            await scope.__aexit__(None, None, None)

    asyncio.run(main())
