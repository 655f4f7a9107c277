package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.LogRecord;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;

/**
 * Records wait and hold times from the client's log records. The timers have no tag for the key,
 * because the number of keys has no bound.
 */
final class FairlockTimers implements FairlockClientCustomizer {
  private final MeterRegistry registry;

  FairlockTimers(MeterRegistry registry) {
    this.registry = registry;
  }

  @Override
  public void customize(FairlockClient.Builder builder) {
    builder.logLocks(true).onLog(this::observe);
  }

  private void observe(LogRecord entry) {
    switch (entry.event()) {
      case "acquire" -> record("fairlock.client.wait", "Time spent waiting for a lock", entry);
      case "release" -> record("fairlock.client.hold", "Time for which a lock was held", entry);
      default -> {}
    }
  }

  private void record(String name, String description, LogRecord entry) {
    Timer.builder(name)
        .description(description)
        .tag("outcome", entry.outcome())
        .register(registry)
        .record(entry.duration());
  }
}
