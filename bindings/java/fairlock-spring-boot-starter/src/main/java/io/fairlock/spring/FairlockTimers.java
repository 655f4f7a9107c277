package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.LogRecord;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;

/** Records wait and hold times. Keys are not tags, because their number has no bound. */
final class FairlockTimers implements FairlockClientCustomizer {
  private final MeterRegistry registry;

  FairlockTimers(MeterRegistry registry) {
    this.registry = registry;
  }

  @Override
  public void customize(FairlockClient.Builder builder) {
    builder.logLocks(true).onLog(this::observe);
  }

  private void observe(LogRecord event) {
    switch (event.event()) {
      case "acquire" -> record("fairlock.client.wait", "Time spent waiting for a lock", event);
      case "release" -> record("fairlock.client.hold", "Time for which a lock was held", event);
      default -> {}
    }
  }

  private void record(String name, String description, LogRecord event) {
    Timer.builder(name)
        .description(description)
        .tag("outcome", event.outcome())
        .register(registry)
        .record(event.duration());
  }
}
