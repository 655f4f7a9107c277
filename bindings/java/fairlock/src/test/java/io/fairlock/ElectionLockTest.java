package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Tests the {@link FencedLock} that campaigns in an election. */
class ElectionLockTest extends Fixture {
  @Test
  void lockOfAnElectionCampaigns() throws Exception {
    FencedLock leader = client.election("k").asLock("alpha", DEFAULTS);
    FencedLock follower = other.election("k").asLock("beta", DEFAULTS);

    // The first candidate wins, and publishes its value.
    assertTrue(leader.tryLock());
    assertFalse(follower.tryLock());
    assertFalse(follower.tryLock(1, TimeUnit.MILLISECONDS));
    assertEquals("alpha", other.election("k").leader().orElseThrow().value());

    // Closing the leader's client loses the leadership. The unlock reports that, and resigns.
    client.close();
    assertEquals(LostReason.CLOSED, assertThrows(LockLostException.class, leader::unlock).reason());

    // The wait is shorter than the default lease of 30 s, so an expiry cannot free the key.
    assertTrue(follower.tryLock(20, TimeUnit.SECONDS));
    follower.unlock();
  }

  @Test
  void lockOfAnElectionLogsTheFirstFailureOfEachOutage() throws Exception {
    // No server listens here, except briefly at the end of each outage.
    String address = Server.freeAddress();
    var outages = new LinkedBlockingQueue<String>();
    Consumer<LogRecord> listener =
        record -> {
          if (record.event().equals("outage")) {
            outages.add(record.message());
          }
        };

    try (var candidate = FairlockClient.builder().servers(address).onLog(listener).build()) {
      FencedLock leader = candidate.election("k").asLock("alpha", DEFAULTS);
      for (int outage = 0; outage < 2; outage++) {
        // Several attempts fail, and only the first is logged.
        for (int attempt = 0; attempt < 3; attempt++) {
          assertThrows(
              ConnectionFailedException.class, () -> leader.tryLock(50, TimeUnit.MILLISECONDS));
        }
        String message = outages.take();
        assertTrue(message.contains(address), message);

        // A successful attempt ends the outage.
        try (var started = Server.builder().listen(address).start()) {
          assertTrue(leader.tryLock(30, TimeUnit.SECONDS));
          leader.unlock();
        }

        // The other failures were not logged.
        assertNull(outages.peek());
      }
    }
  }
}
