"""Run with: python leader.py NAME"""

import signal
import sys

import fairlock

# By default SIGTERM kills the process at once. SystemExit leaves the block, which resigns.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

with fairlock.Client().election("scheduler").campaign(sys.argv[1]) as term:
    while term.wait_lost(timeout=1) is None:
        print("scheduling jobs", flush=True)
