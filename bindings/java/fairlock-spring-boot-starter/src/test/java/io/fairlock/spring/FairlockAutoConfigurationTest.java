package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static io.fairlock.spring.Applications.await;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.ClientClosedException;
import io.fairlock.FairlockClient;
import io.fairlock.FencedLock;
import io.fairlock.LockOptions;
import io.fairlock.Server;
import io.fairlock.WaitTimeoutException;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Tag;
import io.micrometer.core.instrument.Timer;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.health.contributor.Status;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.env.StandardEnvironment;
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
  void secretComesFromAPropertyOrAFile(@TempDir Path directory) throws Exception {
    String secret = "correct-horse-battery";
    Path file = Files.writeString(directory.resolve("secret"), secret);

    try (var secured = Server.builder().listen("127.0.0.1:0").set("secret", secret).start()) {
      for (String property : List.of("fairlock.secret=" + secret, "fairlock.secret-file=" + file)) {
        try (var context = application(secured.address(), property).run()) {
          context.getBean(FairlockClient.class).lock("order").close();
          assertFalse(context.getBean(FairlockProperties.class).toString().contains(secret));
        }
      }
    }
  }

  /** Spring splits the URL at its commas, which leaves the scheme on the first address only. */
  @Test
  void urlSelectsTlsForEveryServer() throws Exception {
    // The first byte that a TLS client sends is the type of its record.
    int tlsHandshake = 22;
    try (var first = new ServerSocket(0);
        var second = new ServerSocket(0)) {
      String url =
          "fairlocks://127.0.0.1:%d,127.0.0.1:%d"
              .formatted(first.getLocalPort(), second.getLocalPort());
      try (var context = application(url, "fairlock.tls=", "fairlock.ca-file=").run()) {
        for (ServerSocket listener : List.of(first, second)) {
          listener.setSoTimeout(30_000);
          try (var connection = listener.accept()) {
            assertEquals(tlsHandshake, connection.getInputStream().read());
          }
        }
      }
    }
  }

  /** Runs in another JVM, because Java cannot change its own environment. */
  static class Connect {
    static ProcessBuilder command() {
      String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
      return new ProcessBuilder(
          java, "-cp", System.getProperty("java.class.path"), Connect.class.getName());
    }

    public static void main(String[] arguments) {
      var builder = FairlockClient.builder().tls(false);
      Binder.get(new StandardEnvironment())
          .bindOrCreate("fairlock", FairlockProperties.class)
          .applyTo(builder);
      try (var client = builder.build()) {
        client.connected();
      }
    }
  }

  /**
   * Spring also binds the client's variables as properties. As options, these would be errors: the
   * client trims the secret, prefers it to the file, and ignores the CA file without TLS.
   */
  @Test
  void variablesFollowTheRulesOfTheClient() throws Exception {
    try (var secured = Server.builder().set("secret", "correct-horse-battery").start()) {
      var command = Connect.command();
      command.environment().put("FAIRLOCK_SERVERS", secured.address());
      command.environment().put("FAIRLOCK_SECRET", "correct-horse-battery\n");
      command.environment().put("FAIRLOCK_SECRET_FILE", "./no//such/file");
      command.environment().put("FAIRLOCK_CA_FILE", "/no/such/file");

      Process process = command.redirectErrorStream(true).start();
      List<String> output = process.inputReader().lines().toList();
      assertEquals(0, process.waitFor(), String.join("\n", output));
    }
  }

  @Test
  void certificatePropertyPairsWithTheKeyVariable() throws Exception {
    var command = Connect.command();
    command.command().addAll(1, List.of("-Dfairlock.tls=true", "-Dfairlock.cert-file=/no/cert"));
    command.environment().put("FAIRLOCK_KEY_FILE", "/no/key");

    Process process = command.redirectErrorStream(true).start();
    String output = String.join("\n", process.inputReader().lines().toList());
    // The client opens the files only if it has both paths.
    assertTrue(output.contains("/no/"), output);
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
  void healthFollowsTheServer() throws Exception {
    String address = Server.freeAddress();
    try (var context =
        application(address, "fairlock.retry-for=0", "fairlock.connect-timeout=500ms").run()) {
      assertEquals(Status.DOWN, health(context));

      try (var started = Server.builder().listen(address).start()) {
        await(() -> health(context).equals(Status.UP));
      }
    }
  }

  @Test
  void healthIsDownWithoutAnActiveNode() throws Exception {
    String address = Server.freeAddress();
    try (var silentPeer = new ServerSocket(0)) {
      // The node keeps starting while it waits for its peer.
      var peers = List.of("127.0.0.1:" + silentPeer.getLocalPort(), address);
      try (var node =
              Server.builder().cluster(peers, address).set("discovery_timeout", "60").start();
          var context = application(address).run()) {
        assertEquals("starting", context.getBean(FairlockClient.class).status().role());
        assertEquals(Status.DOWN, health(context));
      }
    }
  }

  @Test
  void healthIndicatorCanBeDisabled() {
    try (var context =
        application(server.address(), "management.health.fairlock.enabled=false").run()) {
      assertFalse(context.containsBean("fairlockHealthIndicator"));
    }
  }

  @Test
  void timersRecordWaitsAndHoldsByOutcome() throws Exception {
    try (var context = application(server.address()).run()) {
      var client = context.getBean(FairlockClient.class);
      Duration maxWait = Duration.ofMillis(200);
      var briefly = LockOptions.defaults().maxWait(maxWait);
      try (var lock = client.lock("order")) {
        assertThrows(WaitTimeoutException.class, () -> client.lock("order", briefly));
      }

      var registry = context.getBean(MeterRegistry.class);
      assertEquals(1, timer(registry, "fairlock.client.wait", "granted").count());

      // The second wait and the hold both lasted for maxWait, less a tolerance for rounding.
      long minMillis = maxWait.minusMillis(10).toMillis();
      Timer timeout = timer(registry, "fairlock.client.wait", "timeout");
      assertTrue(timeout.totalTime(MILLISECONDS) >= minMillis);
      Timer hold = timer(registry, "fairlock.client.hold", "released");
      assertTrue(hold.totalTime(MILLISECONDS) >= minMillis);
      assertEquals(List.of(Tag.of("outcome", "released")), hold.getId().getTags());
    }
  }

  @Test
  void registryCanBeInjectedWithItsTypeArgumentAndTakesOneKey() {
    record Service(LockRegistry<FencedLock> registry) {}
    try (var context = application(server.address()).run()) {
      Service service = context.getAutowireCapableBeanFactory().createBean(Service.class);
      assertSame(context.getBean(LockRegistry.class), service.registry());
      assertThrows(IllegalArgumentException.class, () -> service.registry().obtain(new int[] {1}));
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

  ConfigurableApplicationContext runWith(Object... beans) {
    return application(server.address(), "fairlock.namespace=shop:")
        .initializers(
            (GenericApplicationContext context) -> {
              for (Object bean : beans) {
                context.getBeanFactory().registerSingleton(bean.getClass().getName(), bean);
              }
            })
        .run();
  }

  static Status health(ApplicationContext context) {
    return context.getBean("fairlockHealthIndicator", HealthIndicator.class).health().getStatus();
  }

  static Timer timer(MeterRegistry registry, String name, String outcome) throws Exception {
    var search = registry.find(name).tag("outcome", outcome);
    await(() -> search.timer() != null && search.timer().totalTime(MILLISECONDS) > 0);
    return search.timer();
  }
}
