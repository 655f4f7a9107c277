"""Turns fairlock's debug records into OpenTelemetry spans and metrics. Call install() once."""

import logging

from opentelemetry import metrics, trace

tracer = trace.get_tracer("fairlock")
meter = metrics.get_meter("fairlock")
NAMES = {"acquire": "fairlock.wait", "release": "fairlock.hold"}
BUCKETS = [0.001, 0.01, 0.1, 1, 10, 60, 600]
histograms = {
    event: meter.create_histogram(name, unit="s", explicit_bucket_boundaries_advisory=BUCKETS)
    for event, name in NAMES.items()
}


def export(record):
    event = getattr(record, "fairlock_event", None)
    if event in NAMES:
        key, outcome = record.fairlock_key, record.fairlock_outcome
        # A label for each key would create too many time series, so "order:17" counts as "order".
        labels = {"fairlock.key_prefix": key.partition(":")[0], "fairlock.outcome": outcome}
        histograms[event].record(record.fairlock_duration, labels)

        end = int(record.created * 1e9)
        span = tracer.start_span(NAMES[event], start_time=end - int(record.fairlock_duration * 1e9))
        span.set_attributes({**labels, "fairlock.key": key})
        if record.fairlock_token:
            span.set_attribute("fairlock.token", str(record.fairlock_token))
        if outcome in ("timeout", "failed", "expired", "taken", "unconfirmed"):
            span.set_status(trace.StatusCode.ERROR, outcome)
        span.end(end)
    # Keep debug records out of the application's log.
    return record.levelno >= logging.getLogger().getEffectiveLevel()


def install():
    logger = logging.getLogger("fairlock")
    logger.addFilter(export)
    logger.setLevel(logging.DEBUG)
