package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Tests the embedded server. */
class ServerTest extends Fixture {
  @Test
  void lockSurvivesTheCrashOfAnEmbeddedNode() throws Exception {
    List<String> peers = List.of(Server.freeAddress(), Server.freeAddress());
    try (var first =
            Server.builder().cluster(peers, peers.get(0)).set("sync_standbys", "1").start();
        var second = Server.builder().cluster(peers, peers.get(1)).start();
        var clustered =
            FairlockClient.builder().servers(peers).retryFor(Duration.ofSeconds(30)).build()) {
      // The first node must be the active one, or its crash would cause no failover.
      await(() -> clustered.status().standbys().equals(List.of(second.address())));

      try (var lock = clustered.lock("k")) {
        first.kill();
        lock.renew();
        assertEquals(second.address(), clustered.status().node());
      }
    }
  }

  @Test
  void serverReportsAnAddressInUse() {
    var failure =
        assertThrows(ServerException.class, Server.builder().listen(server.address())::start);
    assertTrue(failure.getMessage().contains("address in use"));
  }
}
