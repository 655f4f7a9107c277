"""Run with: celery --app tasks worker"""

import celery
import fairlock

app = celery.Celery()  # Uses CELERY_BROKER_URL and CELERY_RESULT_BACKEND.
client = fairlock.Client()


def request_export(customer):
    """Queue an export and return its result, or return None if one is queued or running."""
    # The lease must cover the time in the queue.
    lock = client.try_acquire(f"export:{customer}", lease=600)
    if lock is None:
        return None
    with lock:  # Releases the lock if the task cannot be queued.
        result = export.delay(customer, str(lock.token))
        lock.detach()
    return result


@app.task
def export(customer, token):
    with client.attach(f"export:{customer}", int(token), keep_alive=True):
        return f"exported {customer}"
