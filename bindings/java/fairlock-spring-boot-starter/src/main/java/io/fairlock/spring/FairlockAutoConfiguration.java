package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.shedlock.FairlockLockProvider;
import io.micrometer.core.instrument.MeterRegistry;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockProvider;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.integration.support.locks.LockRegistry;

/**
 * Creates a {@link FairlockClient} from the {@code fairlock.*} properties. The client connects in
 * the background, so the application starts even if no server is reachable.
 *
 * <p>If their libraries are present, this also creates a health indicator, the timers {@code
 * fairlock.wait} and {@code fairlock.hold}, a {@link LockRegistry} and a {@link LockProvider}. An
 * application's own client, registry or provider takes precedence.
 */
@AutoConfiguration(
    afterName = {
      "org.springframework.boot.micrometer.metrics.autoconfigure.CompositeMeterRegistryAutoConfiguration",
      "org.springframework.boot.actuate.autoconfigure.metrics.CompositeMeterRegistryAutoConfiguration"
    })
@EnableConfigurationProperties(FairlockProperties.class)
public final class FairlockAutoConfiguration {
  FairlockAutoConfiguration() {}

  @Bean
  @ConditionalOnMissingBean
  FairlockClient fairlockClient(
      FairlockProperties properties, ObjectProvider<FairlockClientCustomizer> customizers) {
    var builder = FairlockClient.builder();
    properties.applyTo(builder);
    customizers.orderedStream().forEach(customizer -> customizer.customize(builder));
    return builder.build();
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(HealthIndicator.class)
  static class HealthConfiguration {
    @Bean
    @ConditionalOnEnabledHealthIndicator("fairlock")
    @ConditionalOnMissingBean(name = "fairlockHealthIndicator")
    HealthIndicator fairlockHealthIndicator(FairlockClient client) {
      return new FairlockHealthIndicator(client);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(MeterRegistry.class)
  static class MetricsConfiguration {
    @Bean
    @ConditionalOnBean(MeterRegistry.class)
    FairlockClientCustomizer fairlockTimers(MeterRegistry registry) {
      return new FairlockTimers(registry);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockRegistry.class)
  static class IntegrationConfiguration {
    @Bean
    @ConditionalOnMissingBean(LockRegistry.class)
    @SuppressWarnings("rawtypes") // It has no type parameter in Spring Boot 3.
    LockRegistry fairlockLockRegistry(FairlockClient client) {
      return key -> client.reentrantLock(key.toString());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(FairlockLockProvider.class)
  static class ShedLockConfiguration {
    @Bean
    @ConditionalOnMissingBean(LockProvider.class)
    ExtensibleLockProvider fairlockLockProvider(FairlockClient client) {
      return new FairlockLockProvider(client);
    }
  }
}
