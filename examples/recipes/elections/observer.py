"""Prints each leader of the election in leader.py."""

import fairlock

election = fairlock.Client().election("scheduler")
for leader in election.observe():
    print("no leader" if leader is None else f"{leader.value} is the leader", flush=True)
