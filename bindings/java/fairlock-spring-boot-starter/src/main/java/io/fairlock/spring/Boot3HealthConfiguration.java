package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.Status;
import org.springframework.boot.actuate.autoconfigure.health.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.actuate.health.AbstractHealthIndicator;
import org.springframework.boot.actuate.health.Health;
import org.springframework.boot.actuate.health.HealthIndicator;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.context.annotation.Bean;

/** The equivalent of {@link FairlockHealthIndicator} for the health classes of Spring Boot 3. */
@AutoConfiguration(after = FairlockAutoConfiguration.class)
@ConditionalOnBean(FairlockClient.class)
@ConditionalOnClass({HealthIndicator.class, ConditionalOnEnabledHealthIndicator.class})
class Boot3HealthConfiguration {
  @Bean
  @ConditionalOnEnabledHealthIndicator("fairlock")
  @ConditionalOnMissingBean(name = "fairlockHealthIndicator")
  HealthIndicator fairlockHealthIndicator(FairlockClient client) {
    return new AbstractHealthIndicator("fairlock health check failed") {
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
    };
  }
}
