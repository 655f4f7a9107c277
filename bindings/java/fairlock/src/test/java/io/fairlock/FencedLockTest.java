package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ref.WeakReference;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;

class FencedLockTest extends Fixture {
  private final FencedLock lock = client.reentrantLock("k");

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
  void anotherThreadNeitherEntersNorUnlocks() throws Exception {
    lock.lock();
    assertFalse(new Task<>(() -> lock.tryLock() || lock.isHeldByCurrentThread()).get());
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
  void lostLockCannotBeReentered() throws Exception {
    lock.lock();
    lock.lock();
    other.forceRelease("k");
    await(() -> !lock.isHeldByCurrentThread());
    assertThrows(LockLostException.class, lock::tryLock);
    assertThrows(LockLostException.class, lock::token);
    assertThrows(LockLostException.class, lock::unlock);
    assertEquals(0, lock.getHoldCount());
    assertTrue(lock.tryLock());
    lock.unlock();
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
