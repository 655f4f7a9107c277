"""Run with: python leader.py NAME"""

import signal
import sys

import fairlock

# By default SIGTERM kills the process at once. SystemExit leaves the block, which resigns.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

election = fairlock.Client().election("scheduler")
# If this process is killed, the next candidate takes over when the lease expires.
with election.campaign(sys.argv[1], lease=10) as leadership:
    while leadership.wait_lost(timeout=1) is None:
        print("scheduling jobs", flush=True)
