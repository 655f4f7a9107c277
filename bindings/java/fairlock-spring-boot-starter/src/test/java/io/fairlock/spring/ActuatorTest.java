package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static io.fairlock.spring.Applications.await;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import io.fairlock.Server;
import io.fairlock.WaitTimeoutException;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Tag;
import io.micrometer.core.instrument.Timer;
import java.net.ServerSocket;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.health.actuate.endpoint.HealthEndpoint;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.health.contributor.Status;
import org.springframework.context.ApplicationContext;

/** Tests the health indicator and the timers. */
@Timeout(60)
class ActuatorTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @Test
  void healthIsDownUntilTheServerStarts() throws Exception {
    String address = Server.freeAddress();
    // Without retries, a health check fails quickly while nothing listens on the address.
    try (var context =
        application(address, "fairlock.retry-for=0", "fairlock.connect-timeout=500ms").run()) {
      assertEquals(Status.DOWN, health(context));

      try (var started = Server.builder().listen(address).start()) {
        await(() -> health(context).equals(Status.UP));
      }
    }
  }

  @Test
  void healthEndpointReportsAServerThatHasDied() {
    // Without a web server, the health endpoint is exposed over JMX.
    try (var context = application(server.address(), "spring.jmx.enabled=true").run()) {
      var endpoint = context.getBean(HealthEndpoint.class);
      assertEquals(Status.UP, endpoint.healthForPath("fairlock").getStatus());

      server.kill();
      assertEquals(Status.DOWN, endpoint.healthForPath("fairlock").getStatus());
    }
  }

  @Test
  void healthIsDownWithoutAnActiveNode() throws Exception {
    String address = Server.freeAddress();
    try (var silentPeer = new ServerSocket(0)) {
      // The node keeps starting while it waits for its peer, for as long as the test's timeout.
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

      // The first wait is granted, and the second times out behind it.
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

      // There is no tag for the key, because the number of keys has no bound.
      assertEquals(List.of(Tag.of("outcome", "released")), hold.getId().getTags());
    }
  }

  static Status health(ApplicationContext context) {
    return context.getBean("fairlockHealthIndicator", HealthIndicator.class).health().getStatus();
  }

  /** Returns a timer once it has a measurement, which the client reports in the background. */
  static Timer timer(MeterRegistry registry, String name, String outcome) throws Exception {
    var search = registry.find(name).tag("outcome", outcome);
    await(() -> search.timer() != null && search.timer().totalTime(MILLISECONDS) > 0);
    return search.timer();
  }
}
