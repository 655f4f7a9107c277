package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Function;
import org.junit.jupiter.api.Test;

/** Tests for how long an evicted {@link FencedLock} keeps its key. */
class FencedLockEvictionTest extends Fixture {
  /** The lease outlasts the timeout of the tests, so that only a release can free the key. */
  private static final LockOptions RENEWED = DEFAULTS.lease(Duration.ofHours(1)).keepAlive(true);

  private interface Wait {
    void on(FencedLock lock) throws InterruptedException;
  }

  @Test
  void keyIsHeldUntilTheLastUnlock() throws Exception {
    List<Consumer<FencedLock>> waysToLearn =
        List.of(
            lost -> assertFalse(lost.isHeldByCurrentThread()),
            lost -> assertEquals(0, lost.getHoldCount()),
            lost -> assertThrows(LockLostException.class, lost::tryLock),
            lost -> assertThrows(LockLostException.class, lost::lock),
            lost -> assertThrows(LockLostException.class, lost::token),
            lost -> {});

    for (Consumer<FencedLock> learn : waysToLearn) {
      FencedLock lock = lockAndEvict(RENEWED, 2);
      learn.accept(lock);
      assertStillHeld();

      assertThrows(LockLostException.class, lock::unlock);
      assertStillHeld();

      assertThrows(LockLostException.class, lock::unlock);
      assertFalse(other.locked("k"));
    }
  }

  @Test
  void leaderKeepsItsKeyUntilItUnlocks() throws Exception {
    FencedLock lock =
        lockAndEvict(options -> client.election("k").asLock("a", options), RENEWED, 1);
    assertFalse(lock.isHeldByCurrentThread());
    assertStillHeld();

    assertThrows(LockLostException.class, lock::unlock);
    assertFalse(other.locked("k"));
  }

  /** A registry of locks returns a new instance for each call. */
  @Test
  void anyInstanceCanReportTheEvictionAndUnlock() throws Exception {
    for (LockOptions options : List.of(RENEWED, RENEWED.keepAlive(false))) {
      lockAndEvict(options, 1);
      assertThrows(LockLostException.class, client.reentrantLock("k")::tryLock);
      assertStillHeld();

      assertThrows(LockLostException.class, client.reentrantLock("k")::unlock);
      assertFalse(other.locked("k"));
    }
  }

  @Test
  void waitingAgainReleasesTheEvictedGrant() throws Exception {
    List<Wait> waits =
        List.of(
            FencedLock::lock,
            FencedLock::lockInterruptibly,
            lock -> lock.lockInterruptibly(RELEASE_TIMEOUT),
            lock -> assertTrue(lock.tryLock(RELEASE_TIMEOUT.toSeconds(), TimeUnit.SECONDS)));

    for (Wait wait : waits) {
      FencedLock evicted = lockAndEvict(RENEWED, 1);
      assertFalse(evicted.isHeldByCurrentThread());
      wait.on(evicted);
      evicted.unlock();

      // The same works through another instance, even in another mode.
      evicted = lockAndEvict(RENEWED, 1);
      assertFalse(evicted.isHeldByCurrentThread());
      FencedLock reader = client.readWriteLock("k").readLock();
      wait.on(reader);
      reader.unlock();

      assertThrows(LockLostException.class, evicted::unlock);
      assertFalse(other.locked("k"));
    }
  }

  /** The thread goes on working after a failed try, so its successor must not start. */
  @Test
  void tryWithoutAWaitLeavesTheEvictedGrant() throws Exception {
    FencedLock lock = lockAndEvict(RENEWED, 1);
    assertFalse(lock.isHeldByCurrentThread());

    assertFalse(lock.tryLock());
    assertFalse(lock.tryLock(0, TimeUnit.SECONDS));

    assertThrows(LockLostException.class, lock::unlock);
    assertFalse(other.locked("k"));
  }

  @Test
  void anotherThreadWaitsForTheUnlock() throws Exception {
    FencedLock lock = lockAndEvict(RENEWED, 1);
    assertFalse(lock.isHeldByCurrentThread());

    assertFalse(new Task<>(() -> lock.tryLock(1, TimeUnit.MILLISECONDS)).get());
  }

  @Test
  void holdThatIsNeverUnlockedIsForgottenAfterItsLease() throws Exception {
    LockOptions brief = DEFAULTS.lease(Duration.ofSeconds(2)).keepAlive(true);
    var task = new Task<>(() -> lockAndEvict(brief, 1).isHeldByCurrentThread());
    assertFalse(task.get());

    var thread = new WeakReference<>(task.thread);
    task = null;
    assertBecomesFree("k");
    awaitCollection(thread);
  }

  private FencedLock lockAndEvict(LockOptions options, int count) throws Exception {
    return lockAndEvict(given -> client.reentrantLock("k", given), options, count);
  }

  /** Locks "k" {@code count} times, and evicts it. This thread has not learned of that yet. */
  private FencedLock lockAndEvict(
      Function<LockOptions, FencedLock> create, LockOptions options, int count) throws Exception {
    var loss = new CompletableFuture<LostReason>();
    FencedLock lock = create.apply(options.onLost(loss::complete));
    for (int i = 0; i < count; i++) {
      lock.lock();
    }

    assertTrue(other.evict("k"));
    assertEquals(LostReason.TAKEN, loss.get());
    return lock;
  }

  /** Uses the holder's client, so that the request follows any release that it has started. */
  private void assertStillHeld() {
    assertTrue(client.tryLock("k").isEmpty(), "the evicted lock was released");
  }
}
