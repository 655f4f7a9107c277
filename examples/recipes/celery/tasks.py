"""Run with: celery --app tasks worker"""

import logging

import celery
import celery.signals
import fairlock

QUEUE_LEASE = 600  # Seconds. It must cover the time in the queue.

app = celery.Celery()  # Uses CELERY_BROKER_URL and CELERY_RESULT_BACKEND.
# Deliver a task again if its worker crashes.
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
client = fairlock.Client()


def request_export(customer):
    """Queue an export and return its result, or return None if one is queued or running."""
    key = f"export:{customer}"
    lock = client.try_acquire(key, lease=QUEUE_LEASE)
    if lock is None:
        return None
    token = lock.detach()
    try:
        return export.delay(customer, str(token))
    except Exception:
        client.release(key, token)
        raise


@app.task(
    bind=True, autoretry_for=[fairlock.ConnectionFailed], default_retry_delay=5, max_retries=200
)
def export(task, customer, token):
    key = f"export:{customer}"
    try:
        lock = client.attach(key, int(token))
    except fairlock.LockLost:
        # A crashed worker has used the token, or the lease expired in the queue.
        lock = client.try_acquire(key)
        if lock is None:
            raise task.retry() from None
    with lock:
        try:
            return write_export(customer, lock.token)
        except ConnectionError as error:
            # Keep the key locked for the retry, which needs the new token.
            lock.renew(lease=QUEUE_LEASE)
            retry = task.retry((customer, str(lock.token)), exc=error, throw=False)
            lock.detach()
            raise retry from error


@celery.signals.task_retry.connect
def log_outage(reason, **_):
    # Celery logs retries at the INFO level, which a worker hides by default.
    if isinstance(reason.exc, fairlock.ConnectionFailed):
        logging.warning("%s", reason)


@celery.signals.task_revoked.connect
def release_revoked(sender, request, **_):
    # A task that is revoked or expires in the queue never runs, so it cannot release its lock.
    if sender.name == export.name:
        customer, token = request.args
        client.release(f"export:{customer}", int(token))


def write_export(customer, token):
    return f"exported {customer}"
