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
  /** The second outage shows that logging resumes after a success. */
  private static final int OUTAGES = 2;

  private static final int ATTEMPTS_PER_OUTAGE = 3;

  /** An attempt without a server fails however long it waits. */
  private static final long ATTEMPT_MILLIS = 50;

  /** A generous limit for reaching a server that has just started. */
  private static final long RECONNECT_SECONDS = 30;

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
    var loss = assertThrows(LockLostException.class, leader::unlock);
    assertEquals(LostReason.CLOSED, loss.reason());

    assertTrue(follower.tryLock(RELEASE_TIMEOUT.toSeconds(), TimeUnit.SECONDS));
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
      for (int outage = 0; outage < OUTAGES; outage++) {
        // Several attempts fail, and only the first is logged.
        for (int attempt = 0; attempt < ATTEMPTS_PER_OUTAGE; attempt++) {
          assertThrows(
              ConnectionFailedException.class,
              () -> leader.tryLock(ATTEMPT_MILLIS, TimeUnit.MILLISECONDS));
        }
        String message = outages.take();
        assertTrue(message.contains(address), message);

        // A successful attempt ends the outage.
        try (var started = Server.builder().listen(address).start()) {
          assertTrue(leader.tryLock(RECONNECT_SECONDS, TimeUnit.SECONDS));
          leader.unlock();
        }

        // The other failures were not logged.
        assertNull(outages.peek());
      }
    }
  }
}
