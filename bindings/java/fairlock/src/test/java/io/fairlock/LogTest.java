package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Tests the records that a log listener receives. */
class LogTest extends Fixture {
  /** The value of {@code MAX_QUEUED_RECORDS} in native/src/log.rs. */
  private static final int MAX_QUEUED_RECORDS = 1024;

  @Test
  void acquireAndReleaseAreLoggedWithADuration() throws Exception {
    var records = new LinkedBlockingQueue<LogRecord>();
    Consumer<LogRecord> listener =
        record -> {
          // Only acquires and releases have an outcome.
          if (record.outcome() != null) {
            records.add(record);
          }
        };
    FairlockClient logging = builder().logLocks(true).onLog(listener).build();

    try (var lock = logging.lock("k")) {
      LogRecord acquire = records.take();
      assertEquals("acquire", acquire.event());
      assertEquals("granted", acquire.outcome());
      assertEquals(lock.token(), acquire.token());
      assertNotNull(acquire.duration());

      // The release is logged even though the client is closed by then.
      logging.close();
    }

    LogRecord release = records.take();
    assertEquals("release", release.event());
    assertEquals("released", release.outcome());
    assertEquals("k", release.key());
    assertEquals(System.Logger.Level.DEBUG, release.level());
    assertNotNull(release.duration());
  }

  @Test
  void blockedLoggerDelaysNeitherCallsNorLosses() throws Exception {
    var unblock = new CompletableFuture<Void>();
    var dropped = new CountDownLatch(1);
    Consumer<LogRecord> listener =
        record -> {
          unblock.join();
          if (record.event().equals("log_dropped")) {
            dropped.countDown();
          }
        };

    try (var logging = builder().logLocks(true).onLog(listener).build()) {
      // Each round logs two records, so half the capacity in rounds fills the queue. The number of
      // further rounds, which overflow it, is arbitrary.
      int extraRounds = 88;
      int rounds = MAX_QUEUED_RECORDS / 2 + extraRounds;
      for (int round = 0; round < rounds; round++) {
        logging.lock("k").close();
      }

      // A loss is reported although the logger is still blocked.
      var lost = new CompletableFuture<LostReason>();
      LockHandle lock = logging.lock("k", DEFAULTS.onLost(lost::complete));
      other.forceRelease("k");
      assertEquals(LostReason.TAKEN, lost.get());
      assertFalse(lock.release());

      // Once it runs again, the logger learns that records were dropped.
      unblock.complete(null);
      dropped.await();
    } finally {
      // Do not leave the logger's thread blocked if the test fails.
      unblock.complete(null);
    }
  }
}
