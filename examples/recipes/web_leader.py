"""Elects one of gunicorn's workers. Run with: gunicorn --config web_leader.py web:app"""

import atexit
import os
import socket
import threading
from contextlib import suppress

import fairlock


def lead(election):
    name = f"{socket.gethostname()}:{os.getpid()}"
    with suppress(fairlock.ClientClosed):
        while True:  # Campaign again after a loss.
            with suppress(fairlock.LockLost), election.campaign(name, lease=10) as leadership:
                while leadership.wait_lost(timeout=1) is None:
                    print("scheduling jobs", flush=True)  # An exception here ends the thread.


def post_worker_init(worker):
    client = fairlock.Client()
    atexit.register(client.close)
    threading.Thread(target=lead, args=[client.election("scheduler")], daemon=True).start()
