"""Elects one of gunicorn's workers. Run with: gunicorn --config web_leader.py web:app"""

import atexit
import logging
import os
import socket
import threading
from contextlib import suppress

import fairlock

logger = logging.getLogger(__name__)


def schedule_jobs():
    print("scheduling jobs", flush=True)


def lead(election):
    name = f"{socket.gethostname()}:{os.getpid()}"
    with suppress(fairlock.ClientClosed):
        while True:  # Campaign again after a loss.
            with suppress(fairlock.LockLost), election.campaign(name, lease=10) as leadership:
                while leadership.wait_lost(timeout=1) is None:
                    try:
                        schedule_jobs()
                    except Exception:  # Nothing would restart this thread.
                        logger.exception("scheduling failed")


def post_worker_init(worker):
    client = fairlock.Client()
    atexit.register(client.close)
    threading.Thread(target=lead, args=[client.election("scheduler")], daemon=True).start()
