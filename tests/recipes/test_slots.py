"""The recipe that numbers the holders of a semaphore."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import eventually, import_recipe


@pytest.fixture
def recipe(sandbox, client, monkeypatch):
    slots = import_recipe("slots", sandbox, monkeypatch)
    with slots.client:
        yield slots


def test_running_jobs_have_distinct_numbers(recipe):
    in_use = {}

    def work(job):
        with recipe.slot("gpu", 8) as (number, _):
            assert in_use.setdefault(number, job) == job
            time.sleep(0.05)
            del in_use[number]
        return number

    with ThreadPoolExecutor(64) as pool:
        assert set(pool.map(work, range(64))) <= set(range(8))


def test_job_waits_for_a_slot_that_outlasts_its_permit(recipe, client):
    tokens = [client.acquire(f"gpu:slot:{number}").detach() for number in range(4)]

    with ThreadPoolExecutor() as pool:
        job = pool.submit(recipe.train, "a model")
        eventually(lambda: client.locked("gpu"))
        assert not job.done()

        client.release("gpu:slot:2", tokens[2])
        assert job.result().startswith("trained a model on GPU 2 ")


def test_command_skips_the_slot_of_the_recipe(recipe, sandbox):
    with recipe.slot("gpu", 2) as (number, _):
        assert number == 0
        command = ["fairlock", "run", "--slots=2", "gpu", "--", "sh", "-c", "exit $FAIRLOCK_SLOT"]
        assert sandbox.spawn(*command).wait() == 1
