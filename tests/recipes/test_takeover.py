"""The recipe that replaces the holder of a key without waiting for it."""

from concurrent.futures import ThreadPoolExecutor

from harness import eventually, import_recipe


def test_takeover_deposes_the_holder_and_keeps_the_queue(sandbox, client, monkeypatch):
    takeover = import_recipe("takeover", sandbox, monkeypatch)
    with takeover.client, ThreadPoolExecutor(1) as pool:
        takeover.take_over("session").release()  # The key is free.

        # The first renewal is minutes away, so only a notification can report the loss.
        former = client.acquire("session", lease=3600, keep_alive=True, value="former")
        waiter = pool.submit(client.acquire, "session", wait=60)
        eventually(lambda: client.inspect("session").waiters == 1)

        with takeover.take_over("session") as lock:
            assert lock.token > former.token
            assert former.wait_lost(timeout=60) == "taken"

            # A late release by the former holder changes nothing.
            former.release()
            state = client.inspect("session")
            assert state.token == lock.token
            assert state.value == "former"
            assert state.waiters == 1

        waiter.result().release()
