package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.ClientClosedException;
import io.fairlock.FairlockClient;
import io.fairlock.FencedLock;
import io.fairlock.Server;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import java.util.concurrent.locks.Lock;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.integration.support.locks.DefaultLockRegistry;
import org.springframework.integration.support.locks.LockRegistry;

@Timeout(60)
class FairlockAutoConfigurationTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  final FairlockClient other = FairlockClient.builder().servers(server.address()).build();

  @Test
  void clientFollowsThePropertiesAndClosesWithTheContext() throws Exception {
    FairlockClient client;
    try (var context =
        application(
                server.address(),
                "fairlock.name=shop-1",
                "fairlock.namespace=shop:",
                // An empty value counts as unset.
                "fairlock.secret=")
            .run()) {
      client = context.getBean(FairlockClient.class);
      try (var lock = client.lock("order")) {
        assertEquals("shop-1", other.inspect("shop:order").holder().name());
      }
    }

    assertThrows(ClientClosedException.class, client::status);
  }

  @Test
  void customizerOverridesTheProperties() throws Exception {
    FairlockClientCustomizer customizer = builder -> builder.namespace("custom:");
    try (var context = runWith(customizer);
        var lock = context.getBean(FairlockClient.class).lock("order")) {
      assertTrue(other.locked("custom:order"));
    }
  }

  @Test
  void ownBeansTakePrecedence() {
    var registry = new DefaultLockRegistry();
    LockProvider provider = configuration -> Optional.empty();
    try (var context = runWith(other, registry, provider)) {
      assertSame(other, context.getBean(FairlockClient.class));
      assertSame(registry, context.getBean(LockRegistry.class));
      assertSame(provider, context.getBean(LockProvider.class));
    }
  }

  @Test
  void registryIsInjectedWithItsTypeArgumentAndRejectsArrays() {
    record Service(LockRegistry<FencedLock> registry, LockRegistry<Lock> plainRegistry) {}
    try (var context = application(server.address()).run()) {
      Service service = context.getAutowireCapableBeanFactory().createBean(Service.class);
      assertSame(context.getBean(LockRegistry.class), service.registry());
      assertSame(context.getBean(LockRegistry.class), service.plainRegistry());

      // Locking the string form of an array would lock none of its elements.
      assertThrows(IllegalArgumentException.class, () -> service.registry().obtain(new int[] {1}));
    }
  }

  @Test
  void registryLocksTheStringFormOfItsKey() throws Exception {
    try (var context = application(server.address()).run()) {
      LockRegistry<?> registry = context.getBean(LockRegistry.class);
      registry.executeLocked(42, () -> assertTrue(other.locked("42")));
      assertFalse(other.locked("42"));
    }
  }

  @Test
  void lockProviderUsesTheClient() {
    try (var context = application(server.address()).run()) {
      var job = new LockConfiguration(Instant.now(), "job", Duration.ofMinutes(1), Duration.ZERO);
      context.getBean(LockProvider.class).lock(job).orElseThrow();
      assertTrue(other.locked("job"));
    }
  }

  /** Runs an application that has the given beans, and the namespace "shop:" as a property. */
  ConfigurableApplicationContext runWith(Object... beans) {
    return application(server.address(), "fairlock.namespace=shop:")
        .initializers((GenericApplicationContext context) -> {
          for (Object bean : beans) {
            context.getBeanFactory().registerSingleton(bean.getClass().getName(), bean);
          }
        })
        .run();
  }
}
