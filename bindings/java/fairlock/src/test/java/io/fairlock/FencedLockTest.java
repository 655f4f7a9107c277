package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

class FencedLockTest extends Fixture {
  private final FencedLock lock = client.reentrantLock("k");

  @Test
  void defaultWeightAndWeightOneReenterEachOther() {
    FencedLock outer = client.reentrantLock("k", DEFAULTS.limit(3));
    FencedLock inner = client.reentrantLock("k", DEFAULTS.limit(3).weight(1));

    outer.lock();
    assertTrue(inner.tryLock());
    inner.unlock();
    outer.unlock();
  }

  @Test
  void instancesShareTheHoldOfAThread() {
    lock.lock();
    long token = lock.token();

    assertTrue(client.reentrantLock("k").tryLock());
    assertEquals(2, lock.getHoldCount());
    assertEquals(token, lock.token());

    lock.unlock();
    assertTrue(other.locked("k"));

    lock.unlock();
    assertFalse(other.locked("k"));
    assertThrows(IllegalMonitorStateException.class, lock::unlock);
  }

  @Test
  void fenceSqlIsThatOfTheThreadsExclusiveGrant() throws Exception {
    assertThrows(IllegalMonitorStateException.class, () -> lock.fenceSql("mysql"));

    lock.lock();
    FenceSql sql = lock.fenceSql("mysql");
    assertTrue(sql.table().startsWith("CREATE TABLE fairlock_fence"));
    assertTrue(sql.claim().startsWith("INSERT"));
    assertTrue(sql.claim().contains(Long.toString(lock.token())));
    assertTrue(sql.check().contains("fencing token " + lock.token()));
    assertNotNull(sql.reset());

    assertNull(lock.fenceSql("postgresql").reset());
    assertThrows(IllegalArgumentException.class, () -> lock.fenceSql("h2"));
    lock.unlock();

    try (var reader = client.lock("k", DEFAULTS.shared())) {
      assertThrows(IllegalArgumentException.class, () -> reader.fenceSql("mysql"));
    }
  }

  @Test
  void lockOfAnElectionCampaigns() throws Exception {
    FencedLock leader = client.election("k").asLock("alpha", DEFAULTS);
    FencedLock follower = other.election("k").asLock("beta", DEFAULTS);

    assertTrue(leader.tryLock());
    assertFalse(follower.tryLock());
    assertFalse(follower.tryLock(1, TimeUnit.MILLISECONDS));
    assertEquals("alpha", other.election("k").leader().orElseThrow().value());

    // Closing a client ends only its campaigns.
    client.close();
    assertEquals(LostReason.CLOSED, assertThrows(LockLostException.class, leader::unlock).reason());
    assertTrue(follower.tryLock(30, TimeUnit.SECONDS));
    follower.unlock();
  }

  @Test
  void lockOfAnElectionLogsTheFirstFailureOfEachOutage() throws Exception {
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
        assertNull(outages.peek());
      }
    }
  }

  @Test
  void anotherThreadNeitherEntersNorUnlocks() throws Exception {
    lock.lock();

    var intruder =
        new Task<>(
            () -> {
              assertFalse(lock.tryLock());
              return lock.isHeldByCurrentThread();
            });
    assertFalse(intruder.get());
    assertFails(IllegalMonitorStateException.class, new Task<>(Executors.callable(lock::unlock)));

    lock.unlock();
  }

  @Test
  void sharedHoldIsNotUpgraded() {
    FencedLock reader = client.reentrantLock("k", DEFAULTS.shared());
    reader.lock();
    assertFalse(lock.tryLock());
    assertThrows(IllegalStateException.class, () -> lock.tryLock(1, TimeUnit.SECONDS));
    reader.unlock();
  }

  /** The contract of {@code Lock} allows any time, although a wait must be from zero to a year. */
  @Test
  void tryLockAcceptsAnyTime() throws Exception {
    try (var held = other.lock("k")) {
      for (long millis : new long[] {Long.MIN_VALUE, 0, 20}) {
        assertFalse(lock.tryLock(millis, TimeUnit.MILLISECONDS));
      }
    }

    for (long days : new long[] {0, 365, Long.MAX_VALUE}) {
      assertTrue(lock.tryLock(days, TimeUnit.DAYS));
      lock.unlock();
    }
  }

  @Test
  void holdInOneModeIsNotAHoldInTheOther() {
    FencedLock reader = client.readWriteLock("k").readLock();
    // Each of the two modes is held in turn.
    for (var pair : List.of(List.of(reader, lock), List.of(lock, reader))) {
      FencedLock held = pair.get(0);
      FencedLock free = pair.get(1);
      held.lock();
      assertFalse(free.isHeldByCurrentThread());
      assertThrows(IllegalMonitorStateException.class, free::token);
      assertThrows(IllegalMonitorStateException.class, free::unlock);
      assertEquals(held == lock ? Mode.EXCLUSIVE : Mode.SHARED, other.inspect("k").holder().mode());
      held.unlock();
    }

    assertThrows(
        IllegalArgumentException.class, () -> client.readWriteLock("k", DEFAULTS.shared()));
  }

  @Test
  void writerThatReadsStaysExclusiveUntilBothEnd() {
    FencedReadWriteLock both = client.readWriteLock("k");
    // The two locks are unlocked in either order.
    for (FencedLock first : List.of(both.readLock(), both.writeLock())) {
      FencedLock last = first == both.readLock() ? both.writeLock() : both.readLock();
      both.writeLock().lock();
      assertTrue(both.readLock().tryLock());

      first.unlock();
      assertEquals(0, first.getHoldCount());
      assertEquals(1, last.getHoldCount());
      assertFalse(other.readWriteLock("k").readLock().tryLock());

      last.unlock();
      assertFalse(other.locked("k"));
    }
  }

  @Test
  void threadLocksAgainOnceItHasLearnedOfALoss() throws Exception {
    List<Consumer<FencedLock>> waysToLearn =
        List.of(
            lost -> assertFalse(lost.isHeldByCurrentThread()),
            lost -> assertEquals(0, lost.getHoldCount()),
            lost -> assertThrows(LockLostException.class, lost::tryLock),
            lost -> assertThrows(LockLostException.class, lost::lock),
            lost -> assertThrows(LockLostException.class, lost::token),
            lost -> assertThrows(LockLostException.class, lost::unlock));

    for (Consumer<FencedLock> learn : waysToLearn) {
      FencedLock lost = lockTwiceAndLose();
      learn.accept(lost);
      assertTrue(lost.tryLock());
      lost.unlock();
      assertFalse(other.locked("k"));
    }
  }

  @Test
  void guardedUnlockFreesTheKeyAfterAStaleToken() throws Exception {
    List<Runnable> bodies =
        List.of(() -> {}, () -> assertThrows(LockLostException.class, lock::token));
    for (Runnable body : bodies) {
      lockWithStaleToken();
      body.run();

      // A caller that guards its unlock with this check would skip it, so the check frees the key.
      assertFalse(lock.isHeldByCurrentThread());
      other.lock("k", DEFAULTS.maxWait(Duration.ofSeconds(20))).close();
      assertThrows(LockLostException.class, lock::unlock);
    }
  }

  @Test
  void staleTokenIsReportedAfterClose() {
    lockWithStaleToken();
    client.close();
    assertFalse(lock.isHeldByCurrentThread());
    assertThrows(LockLostException.class, lock::unlock);
    assertFalse(other.locked("k"));
  }

  private void lockWithStaleToken() {
    lock.lock();
    assertThrows(
        StaleTokenException.class,
        () -> lock.handle().explainFenceError("sqlite", "stale fencing token " + lock.token()));
    assertTrue(other.locked("k"));
  }

  @Test
  void everyOutstandingUnlockReportsTheLoss() throws Exception {
    FencedLock lost = lockTwiceAndLose();
    assertThrows(LockLostException.class, lock::tryLock);

    // The thread locked twice, so only a third unlock is unbalanced.
    assertThrows(LockLostException.class, lost::unlock);
    assertThrows(LockLostException.class, lost::unlock);
    assertThrows(IllegalMonitorStateException.class, lost::unlock);
  }

  @Test
  void expiredHoldIsKeptOnlyByItsInstance() throws Exception {
    LockOptions brief = DEFAULTS.lease(Duration.ofSeconds(1));
    FencedLock kept = client.reentrantLock("k", brief);
    kept.lock();

    var task = new Task<>(() -> client.reentrantLock("abandoned", brief).tryLock());
    assertTrue(task.get());

    // Once the lease has expired, nothing refers to the thread whose instance is gone.
    var thread = new WeakReference<>(task.thread);
    task = null;
    awaitCollection(thread);
    assertThrows(LockLostException.class, kept::unlock);
  }

  private FencedLock lockTwiceAndLose() throws Exception {
    var loss = new CompletableFuture<LostReason>();
    FencedLock lost = client.reentrantLock("k", DEFAULTS.onLost(loss::complete));
    lost.lock();
    lost.lock();
    other.forceRelease("k");
    loss.get();
    return lost;
  }

  @Test
  void onlyLockInterruptiblyLeavesTheQueue() throws Exception {
    LockHandle held = other.lock("k");
    var stubborn =
        new Task<>(
            () -> {
              lock.lock();
              lock.unlock();
              return Thread.interrupted();
            });
    awaitWaiters("k", 1);

    var yielding =
        new Task<>(
            () -> {
              lock.lockInterruptibly();
              return null;
            });
    awaitWaiters("k", 2);

    stubborn.thread.interrupt();
    yielding.thread.interrupt();
    assertFails(InterruptedException.class, yielding);
    awaitWaiters("k", 1);

    held.close();
    assertTrue(stubborn.get());
  }

  @Test
  void heldLockSurvivesCollectionAndClose() throws Exception {
    FencedLock temporary = client.reentrantLock("k");
    temporary.lock();
    var reference = new WeakReference<>(temporary);
    temporary = null;
    awaitCollection(reference);

    client.close();
    assertTrue(lock.isHeldByCurrentThread());
    lock.unlock();
    assertFalse(other.locked("k"));
  }
}
