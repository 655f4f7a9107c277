package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.Status;
import org.springframework.boot.health.contributor.AbstractHealthIndicator;
import org.springframework.boot.health.contributor.Health;

/** Reports {@code UP} if a node answers and its cluster has an active node. */
final class FairlockHealthIndicator extends AbstractHealthIndicator {
  private final FairlockClient client;

  FairlockHealthIndicator(FairlockClient client) {
    super("fairlock health check failed");
    this.client = client;
  }

  @Override
  protected void doHealthCheck(Health.Builder health) {
    Status status = client.status();
    health.withDetail("node", status.node()).withDetail("version", status.version());
    if (status.active() == null) {
      health.down().withDetail("error", "no node is active");
    } else {
      health.up().withDetail("active", status.active());
    }
  }
}
