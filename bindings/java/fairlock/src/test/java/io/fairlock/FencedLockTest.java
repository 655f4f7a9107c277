package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ref.WeakReference;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;

/** Tests how a {@link FencedLock} ties a grant to a thread, and when that thread can reenter it. */
class FencedLockTest extends Fixture {
  private final FencedLock lock = client.reentrantLock("k");

  @Test
  void defaultWeightAndWeightOneReenterEachOther() {
    // The limit leaves permits to spare, so that a lock that fails to reenter gets another token.
    FencedLock defaultWeight = client.reentrantLock("k", DEFAULTS.limit(3));
    FencedLock weightOne = client.reentrantLock("k", DEFAULTS.limit(3).weight(1));

    assertReenters(defaultWeight, weightOne);
    assertReenters(weightOne, defaultWeight);
  }

  /** Checks that {@code inner} enters the hold of {@code outer}, and takes no second permit. */
  private static void assertReenters(FencedLock outer, FencedLock inner) {
    outer.lock();
    assertTrue(inner.tryLock());
    assertEquals(2, outer.getHoldCount());
    assertEquals(outer.token(), inner.token());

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

    // PostgreSQL needs no reset, and H2 is not supported.
    assertNull(lock.fenceSql("postgresql").reset());
    assertThrows(IllegalArgumentException.class, () -> lock.fenceSql("h2"));
    lock.unlock();

    // A shared grant cannot fence a transaction.
    try (var reader = client.lock("k", DEFAULTS.shared())) {
      assertThrows(IllegalArgumentException.class, () -> reader.fenceSql("mysql"));
    }
  }

  @Test
  void anotherThreadNeitherEntersNorUnlocks() throws Exception {
    lock.lock();

    var intruder =
        new Task<>(() -> {
          assertFalse(lock.tryLock());
          return lock.isHeldByCurrentThread();
        });
    assertFalse(intruder.get());

    var unlocker = new Task<>(Executors.callable(lock::unlock));
    assertFails(IllegalMonitorStateException.class, unlocker);

    lock.unlock();
  }

  @Test
  void sharedHoldIsNotUpgraded() {
    FencedLock reader = client.reentrantLock("k", DEFAULTS.shared());
    reader.lock();

    // A try fails. A call that would wait for this thread's own grant throws instead.
    assertFalse(lock.tryLock());
    assertThrows(IllegalStateException.class, () -> lock.tryLock(1, TimeUnit.SECONDS));

    reader.unlock();
  }

  /** The contract of {@code Lock} allows any time, although a wait must be from zero to a year. */
  @Test
  void tryLockAcceptsAnyTime() throws Exception {
    try (var held = other.lock("k")) {
      long shortWaitMillis = 20;
      for (long millis : new long[] {Long.MIN_VALUE, 0, shortWaitMillis}) {
        assertFalse(lock.tryLock(millis, TimeUnit.MILLISECONDS));
      }
    }

    long maxWaitDays = 365;
    for (long days : new long[] {0, maxWaitDays, Long.MAX_VALUE}) {
      assertTrue(lock.tryLock(days, TimeUnit.DAYS));
      lock.unlock();
    }
  }

  @Test
  void holdInOneModeIsNotAHoldInTheOther() {
    FencedLock reader = client.readWriteLock("k").readLock();

    reader.lock();
    assertNotHeld(lock);
    assertEquals(Mode.SHARED, other.inspect("k").holder().mode());
    reader.unlock();

    lock.lock();
    assertNotHeld(reader);
    assertEquals(Mode.EXCLUSIVE, other.inspect("k").holder().mode());
    lock.unlock();

    // A read-write lock chooses the modes itself.
    assertThrows(
        IllegalArgumentException.class, () -> client.readWriteLock("k", DEFAULTS.shared()));
  }

  private static void assertNotHeld(FencedLock lock) {
    assertFalse(lock.isHeldByCurrentThread());
    assertThrows(IllegalMonitorStateException.class, lock::token);
    assertThrows(IllegalMonitorStateException.class, lock::unlock);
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
  void onlyLockInterruptiblyLeavesTheQueue() throws Exception {
    LockHandle held = other.lock("k");
    var uninterruptible =
        new Task<>(() -> {
          lock.lock();
          lock.unlock();
          return Thread.interrupted();
        });
    awaitWaiters("k", 1);

    var interruptible =
        new Task<>(() -> {
          lock.lockInterruptibly();
          return null;
        });
    awaitWaiters("k", 2);

    // Both are interrupted, and one leaves the queue.
    uninterruptible.thread.interrupt();
    interruptible.thread.interrupt();
    assertFails(InterruptedException.class, interruptible);
    awaitWaiters("k", 1);

    // The other gets the lock, and its interrupt flag is still set.
    held.close();
    assertTrue(uninterruptible.get());
  }

  @Test
  void heldLockSurvivesCollectionAndClose() throws Exception {
    FencedLock temporary = client.reentrantLock("k");
    temporary.lock();

    var reference = new WeakReference<>(temporary);
    temporary = null;
    awaitCollection(reference);

    // Another instance finds the hold, even after the client has been closed.
    client.close();
    assertTrue(lock.isHeldByCurrentThread());
    lock.unlock();
    assertFalse(other.locked("k"));
  }
}
