"""Fenced commands on a hash in Redis, with redis-py (docs/fencing.md)."""

FENCE = """
local token = ARGV[1]
local highest = redis.call('HGET', KEYS[1], 'fence') or ''
if #token < #highest or (#token == #highest and token < highest) then
  return redis.error_reply('stale fencing token ' .. token)
end
redis.call('HSET', KEYS[1], 'fence', token)
return redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3))
"""


def fenced(redis, token, command, key, *arguments):
    """Run a command on a hash. Raise ResponseError if a later holder has used that hash."""
    return redis.eval(FENCE, 1, key, token, command, *arguments)


def deposit(redis, token, account, amount):
    balance = int(fenced(redis, token, "HGET", account, "balance") or 0)
    fenced(redis, token, "HSET", account, "balance", balance + amount)
