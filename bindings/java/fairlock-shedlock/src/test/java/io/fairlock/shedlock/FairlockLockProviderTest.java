package io.fairlock.shedlock;

import static java.time.Duration.ZERO;
import static java.time.Duration.ofHours;
import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import java.nio.file.Path;
import java.time.Clock;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockExtender.LockCanNotBeExtendedException;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/**
 * Tests the ShedLock provider against a server. The two durations that a test passes to {@code
 * lock}, {@code job} or {@code extend} are lockAtMostFor, which is the lease, and lockAtLeastFor.
 */
@Timeout(30)
class FairlockLockProviderTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();
  final FairlockClient client = connect();
  final FairlockClient other = connect();
  final FairlockLockProvider provider = new FairlockLockProvider(client);

  @AfterEach
  void closeClients() {
    client.close();
    other.close();
  }

  @Test
  void taskExcludesOthersUntilItEnds() throws Throwable {
    var job = job(ofHours(1), ZERO);
    var executor = new DefaultLockingTaskExecutor(provider);
    var rival = new FairlockLockProvider(other);

    var rivalAttempt = executor.executeWithLock(() -> rival.lock(job), job);
    assertEquals(Optional.empty(), rivalAttempt.getResult());
    assertFalse(other.locked("job"));
  }

  @Test
  void trackedTaskEndsWithItsUnlockOrItsFailedAttempt() {
    var running = new AtomicInteger();
    provider.trackTasks(() -> {
      running.incrementAndGet();
      return running::decrementAndGet;
    });

    // Neither a skipped nor a failed attempt stays counted.
    SimpleLock lock = provider.lock(job(ofHours(1), ZERO)).orElseThrow();
    assertEquals(Optional.empty(), provider.lock(job(ofHours(1), ZERO)));
    assertThrows(IllegalArgumentException.class, () -> provider.lock(job(ofHours(25), ZERO)));
    assertEquals(1, running.get());

    // An extension continues the task.
    SimpleLock extended = lock.extend(ofHours(2), ZERO).orElseThrow();
    assertEquals(1, running.get());
    extended.unlock();
    assertEquals(0, running.get());
  }

  @Test
  void eachAttemptIsTraced() {
    var outcomes = new ArrayList<String>();
    var builder = FairlockClient.builder().servers(server.address());
    builder.tracer((key, mode) -> result -> outcomes.add(key + " " + result.outcome()));

    try (var traced = builder.build()) {
      var tracedProvider = new FairlockLockProvider(traced);
      SimpleLock lock = tracedProvider.lock(job(ofHours(1), ZERO)).orElseThrow();
      // The second attempt finds the key held.
      tracedProvider.lock(job(ofHours(1), ZERO));
      lock.unlock();
    }

    assertEquals(List.of("job granted", "job not_acquired"), outcomes);
  }

  @Test
  void unlockKeepsTheKeyForLockAtLeastFor() {
    SimpleLock lock = lock(ofHours(1), ofMinutes(10));
    assertMinutesLeft(60);
    lock.unlock();
    assertMinutesLeft(10);
  }

  @Test
  void extendLengthensBothDurations() {
    SimpleLock lock = lock(ofHours(1), ofMinutes(10));

    SimpleLock extended = lock.extend(ofHours(2), ofMinutes(20)).orElseThrow();
    assertMinutesLeft(120);

    extended.unlock();
    assertMinutesLeft(20);
  }

  @Test
  void extendWorksInTheLastEighthOfTheLease() throws Exception {
    var lost = new CountDownLatch(1);
    var builder = FairlockClient.builder().servers(server.address());
    builder.onLog(record -> {
      if (record.event().equals("lock_lost")) {
        lost.countDown();
      }
    });

    try (var observed = builder.build()) {
      var observedProvider = new FairlockLockProvider(observed);

      // The client reports a loss after seven eighths of the lease, which leaves a second here.
      SimpleLock lock = observedProvider.lock(job(ofSeconds(8), ZERO)).orElseThrow();
      lost.await();

      // The server still has the lock, so the extension succeeds.
      SimpleLock extended = lock.extend(ofHours(1), ZERO).orElseThrow();
      extended.unlock();

      // This would wait for an hour if the unlock had not freed the key.
      other.lock("job").close();
    }
  }

  @Test
  void extendNeverShortensTheLease() {
    SimpleLock lock = lock(ofHours(1), ZERO);
    lock.extend(ofMinutes(1), ZERO).orElseThrow();
    assertMinutesLeft(60);
  }

  @Test
  void lockExpiresAfterLockAtMostForAndCannotBeExtended() throws Exception {
    SimpleLock lock = lock(ofSeconds(1), ZERO);
    // This waits until the lease has expired.
    try (var next = other.lock("job")) {
      assertTrue(lock.extend(ofHours(1), ZERO).isEmpty());

      // ShedLock still unlocks. The renewal would throw if that had released the next grant.
      lock.unlock();
      next.renew();
    }
  }

  @Test
  void evictedTaskKeepsItsKeyUntilItEnds() {
    var running = new AtomicInteger(1);
    provider.trackTasks(() -> running::decrementAndGet);
    Runnable task =
        () -> {
          other.evict("job");
          assertThrows(
              LockCanNotBeExtendedException.class,
              () -> LockExtender.extendActiveLock(ofHours(1), ZERO));

          // The task is still running.
          assertTrue(client.tryLock("job").isEmpty());
          assertEquals(1, running.get());
        };

    new DefaultLockingTaskExecutor(provider).executeWithLock(task, job(ofHours(1), ZERO));
    assertFalse(other.locked("job"));
    assertEquals(0, running.get());
  }

  @Test
  void evictedTaskKeepsItsKeyForLockAtLeastFor() {
    SimpleLock lock = lock(ofHours(1), ofMinutes(10));
    other.evict("job");
    assertTrue(lock.extend(ofHours(1), ofMinutes(20)).isEmpty());

    lock.unlock();
    assertMinutesLeft(10);
  }

  @Test
  void evictedTaskKeepsItsKeyForAnExtendedLockAtLeastFor() throws Exception {
    Instant earliestEnd = ClockProvider.now().plusSeconds(1);
    SimpleLock lock = lock(ofHours(1), ZERO).extend(ofHours(1), ofSeconds(1)).orElseThrow();
    other.evict("job");
    lock.unlock();

    // This would wait for an hour if the key were left to its lease.
    other.lock("job").close();
    assertFalse(Instant.now().isBefore(earliestEnd));
  }

  @Test
  void lockIsInvalidOnceItIsExtendedOrUnlocked() {
    SimpleLock original = lock(ofHours(1), ZERO);
    SimpleLock extended = original.extend(ofHours(2), ZERO).orElseThrow();
    assertThrows(IllegalStateException.class, original::unlock);
    assertThrows(IllegalStateException.class, () -> original.extend(ofHours(1), ZERO));

    extended.unlock();
    assertThrows(IllegalStateException.class, extended::unlock);
    assertThrows(IllegalStateException.class, () -> extended.extend(ofHours(1), ZERO));
  }

  @Test
  void unlockOfAnEndedLockLeavesTheNextHolder() throws Exception {
    for (Duration atLeast : new Duration[] {ZERO, ofMinutes(10)}) {
      SimpleLock lock = lock(ofHours(1), atLeast);
      other.forceRelease("job");

      try (var next = other.lock("job")) {
        lock.unlock();
        // This would throw if the unlock had released the next grant.
        next.renew();
      }
    }
  }

  @Test
  void unlockWorksOnAnInterruptedThread() {
    SimpleLock lock = lock(ofHours(1), ZERO);
    Thread.currentThread().interrupt();
    lock.unlock();
    assertTrue(Thread.interrupted());
    assertFalse(other.locked("job"));
  }

  @Test
  void taskOutlastsItsClientAndThenUnlocks() {
    SimpleLock lock = lock(ofHours(1), ofMinutes(10));
    client.close();
    assertMinutesLeft(60);
    lock.unlock();
    assertMinutesLeft(10);
  }

  /**
   * The provider must not mistake a fraction of a millisecond for an extension of lockAtLeastFor,
   * because unlocking such a lock needs an open client.
   */
  @Test
  void lockGrantedWithinAMillisecondUnlocksAfterClose() {
    // ShedLock truncates its clock to milliseconds, so it is behind this time of creation.
    Duration halfMillisecond = Duration.ofMillis(1).dividedBy(2);
    Instant created = Instant.now().truncatedTo(ChronoUnit.MILLIS).plus(halfMillisecond);
    ClockProvider.setClock(Clock.fixed(created, ZoneOffset.UTC));

    try {
      var job = new LockConfiguration(created, "job", ofHours(1), ofMinutes(10));
      SimpleLock lock = provider.lock(job).orElseThrow();
      client.close();
      lock.unlock();
      assertMinutesLeft(10);
    } finally {
      ClockProvider.setClock(Clock.systemUTC());
    }
  }

  @Test
  void unlockArrivesAfterAnOutage(@TempDir Path directory) throws Exception {
    String address = Server.freeAddress();
    var durable = Server.builder().listen(address).dataDir(directory);
    long atLeastMinutes = 10;

    try (var patient = FairlockClient.builder().servers(address).retryFor(ofMinutes(1)).build()) {
      var patientProvider = new FairlockLockProvider(patient);
      SimpleLock lock;
      try (var first = durable.start()) {
        lock = patientProvider.lock(job(ofHours(1), ofMinutes(atLeastMinutes))).orElseThrow();
      }

      // The server is down, so the unlock fails, but the client keeps sending it.
      assertThrows(LockException.class, lock::unlock);

      // Once it arrives, only lockAtLeastFor remains of the hour. Otherwise the test times out.
      try (var second = durable.start()) {
        while (patient.inspect("job").holder().remaining().toMinutes() > atLeastMinutes) {
          Thread.sleep(10);
        }
      }
    }
  }

  @Test
  void lockAtMostForAboveMaxLeaseIsRejected() {
    // The server's max_lease is 24 hours by default.
    assertThrows(IllegalArgumentException.class, () -> lock(ofHours(25), ZERO));
  }

  FairlockClient connect() {
    return FairlockClient.builder().servers(server.address()).build();
  }

  SimpleLock lock(Duration atMost, Duration atLeast) {
    return provider.lock(job(atMost, atLeast)).orElseThrow();
  }

  static LockConfiguration job(Duration atMost, Duration atLeast) {
    return new LockConfiguration(Instant.now(), "job", atMost, atLeast);
  }

  /** Checks the remaining lease, rounded to the nearest minute. */
  void assertMinutesLeft(long minutes) {
    Duration remaining = other.inspect("job").holder().remaining();
    assertEquals(minutes, remaining.plusSeconds(30).toMinutes());
  }
}
