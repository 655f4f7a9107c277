package io.fairlock.spring;

import io.fairlock.AcquireTracer;
import io.fairlock.Mode;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import java.util.Locale;
import java.util.function.Consumer;

/**
 * Creates an observation for each acquire. It opens no observation scope, so the spans of the
 * locked work remain children of the caller's span, not of the acquire.
 */
final class FairlockObservations implements AcquireTracer {
  static final String NAME = "fairlock.acquire";

  private final ObservationRegistry registry;

  FairlockObservations(ObservationRegistry registry) {
    this.registry = registry;
  }

  @Override
  public Consumer<Result> start(String key, Mode mode) {
    Observation observation =
        Observation.createNotStarted(NAME, registry)
            .lowCardinalityKeyValue("fairlock.mode", mode.name().toLowerCase(Locale.ROOT))
            .highCardinalityKeyValue("fairlock.key", key)
            .start();
    return result -> stop(observation, result);
  }

  private static void stop(Observation observation, Result result) {
    observation.lowCardinalityKeyValue("fairlock.outcome", result.outcome());
    observation.highCardinalityKeyValue("fairlock.key", result.key());
    if (result.token() != null) {
      observation.highCardinalityKeyValue("fairlock.token", result.token().toString());
    }
    if (result.holder() != null) {
      observation.highCardinalityKeyValue("fairlock.holder", result.holder());
    }

    try {
      if (result.error() != null) {
        observation.error(result.error());
      }
    } finally {
      observation.stop();
    }
  }
}
