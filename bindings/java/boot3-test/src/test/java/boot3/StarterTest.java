package boot3;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.micrometer.core.instrument.MeterRegistry;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.actuate.health.HealthEndpoint;
import org.springframework.boot.actuate.health.Status;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.integration.support.locks.LockRegistry;

/** Checks that the starter also works on Spring Boot 3. */
@Timeout(60)
class StarterTest {
  @EnableAutoConfiguration
  static class Application {}

  @Test
  void starterAddsLockRegistryHoldTimerAndHealthIndicator() throws Exception {
    try (var server = Server.builder().listen("127.0.0.1:0").start();
        var other = FairlockClient.builder().servers(server.address()).build();
        var context =
            SpringApplication.run(
                Application.class,
                "--fairlock.servers=" + server.address(),
                // Without a web server, the health endpoint is exposed over JMX.
                "--spring.jmx.enabled=true",
                "--spring.main.banner-mode=off",
                "--logging.level.root=off")) {
      // The registry locks the string form of its key.
      var registry = context.getBean(LockRegistry.class);
      registry.executeLocked(42, () -> assertTrue(other.locked("42")));
      assertFalse(other.locked("42"));

      // The hold is recorded in the background. If it never is, the test times out.
      while (context.getBean(MeterRegistry.class).find("fairlock.client.hold").timer() == null) {
        Thread.sleep(10);
      }

      // The health indicator follows the server.
      var health = context.getBean(HealthEndpoint.class);
      assertEquals(Status.UP, health.healthForPath("fairlock").getStatus());

      server.kill();
      assertEquals(Status.DOWN, health.healthForPath("fairlock").getStatus());
    }
  }
}
