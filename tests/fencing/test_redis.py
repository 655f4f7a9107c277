"""Runs the recipe for Redis, and checks what docs/fencing.md says about tokens in Lua."""

import itertools
import subprocess

import pytest
from examples.fencing.redis_fence import deposit, fenced
from redis import ConnectionError, Redis, ResponseError

from holders import LONG_LEASE
from polling import wait_for
from servers import STARTUP_TIMEOUT, reserve_port, spawn

# EVAL's count of key arguments, for a script that uses only ARGV.
NO_KEYS = 0


@pytest.fixture(scope="session")
def redis(cleanup):
    port = reserve_port(cleanup)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    spawn(cleanup, command, stdout=subprocess.DEVNULL)
    redis = cleanup.enter_context(Redis("127.0.0.1", port))
    wait_for(redis.ping, "redis", timeout=STARTUP_TIMEOUT, ignore=ConnectionError)
    return redis


@pytest.fixture
def tokens(client, key):
    """The tokens of 100 successive grants."""

    def grant():
        with client.lock(key) as lock:
            return lock.token

    return [grant() for _ in range(100)]


def test_former_holder_cannot_overwrite_a_deposit(redis, client, key):
    paused = client.acquire(key, lease=LONG_LEASE)
    balance = int(fenced(redis, paused.token, "HGET", key, "balance") or 0)

    assert client.force_release(key)
    with client.lock(key) as successor:
        deposit(redis, successor.token, key, amount=10)

    with pytest.raises(ResponseError, match=f"stale fencing token {paused.token}"):
        fenced(redis, paused.token, "HSET", key, "balance", balance + 1)
    assert redis.hget(key, "balance") == b"10"
    paused.release()


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        pytest.param(2**57 + 1, 2**57 + 2, id="neighbours in the reserve of a term"),
        pytest.param(10**18 - 128, 10**18, id="one more digit"),
    ],
)
def test_read_rejects_earlier_holders(redis, key, earlier, later):
    """The first pair is equal as doubles, and the second is in the wrong order as strings.

    Doubles are 32 apart just above 2**57, and 128 apart around 10**18.
    """
    deposit(redis, earlier, key, amount=1)

    assert fenced(redis, later, "HGET", key, "balance") == b"1"
    with pytest.raises(ResponseError, match="stale fencing token"):
        fenced(redis, earlier, "HSET", key, "balance", 2)


def test_doubles_keep_the_order_of_tokens(redis, tokens, key):
    """Lua's numbers and the scores of a sorted set are doubles.

    Outside the reserve of a term, a node skips the tokens that a double cannot represent exactly
    (Fencing tokens 1).
    """
    is_lower = "return tonumber(ARGV[1]) < tonumber(ARGV[2])"
    for earlier, later in itertools.pairwise(tokens):
        assert redis.eval(is_lower, NO_KEYS, earlier, later), (earlier, later)

    redis.zadd(key, {token: token for token in tokens})
    members = redis.zrange(key, 0, -1, withscores=True)
    assert [int(score) for _, score in members] == tokens


@pytest.mark.parametrize("function", ["tostring", "cjson.encode"])
def test_printing_doubles_makes_tokens_equal(redis, tokens, function):
    """Both functions print 14 significant digits, too few to tell successive tokens apart."""
    script = f"return {function}(tonumber(ARGV[1]))"
    printed = {redis.eval(script, NO_KEYS, token) for token in tokens}
    assert len(printed) < len(tokens)
