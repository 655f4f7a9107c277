package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Tests how a {@link FencedLock} reports a loss to the thread that held it. */
class FencedLockLossTest extends Fixture {
  private final FencedLock lock = client.reentrantLock("k");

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

      // The new hold does not inherit the count of the lost one, so one unlock frees the key.
      assertTrue(lost.tryLock());
      lost.unlock();
      assertFalse(other.locked("k"));
    }
  }

  @Test
  void everyOutstandingUnlockReportsTheLoss() throws Exception {
    FencedLock lost = lockTwiceAndLose();

    // Learning of the loss, even through another instance, does not cancel the outstanding unlocks.
    assertThrows(LockLostException.class, lock::tryLock);

    // The thread locked twice, so only a third unlock is unbalanced.
    assertThrows(LockLostException.class, lost::unlock);
    assertThrows(LockLostException.class, lost::unlock);
    assertThrows(IllegalMonitorStateException.class, lost::unlock);
  }

  @Test
  void guardedUnlockFreesTheKeyAfterAStaleToken() throws Exception {
    // The locked work either does not notice the loss, or learns of it from token().
    List<Runnable> bodies =
        List.of(() -> {}, () -> assertThrows(LockLostException.class, lock::token));
    for (Runnable body : bodies) {
      lockWithStaleToken();
      body.run();

      // A caller that guards its unlock with this check would skip it, so the check frees the key.
      assertFalse(lock.isHeldByCurrentThread());
      assertBecomesFree("k");
      assertThrows(LockLostException.class, lock::unlock);
    }
  }

  @Test
  void staleTokenIsReportedAfterClose() {
    lockWithStaleToken();
    client.close();

    // This check starts a release through the closed client, which must not make it throw.
    assertFalse(lock.isHeldByCurrentThread());
    assertThrows(LockLostException.class, lock::unlock);
    assertFalse(other.locked("k"));
  }

  @Test
  void expiredHoldIsKeptOnlyByItsInstance() throws Exception {
    // An explicit lease is not renewed by default.
    LockOptions brief = DEFAULTS.lease(Duration.ofSeconds(1));

    // Two threads leave a lock to expire. Only this one keeps its instance.
    FencedLock kept = client.reentrantLock("k", brief);
    kept.lock();

    var task = new Task<>(() -> client.reentrantLock("abandoned", brief).tryLock());
    assertTrue(task.get());

    // Once the lease has expired, nothing refers to the thread whose instance is gone.
    var thread = new WeakReference<>(task.thread);
    task = null;
    awaitCollection(thread);

    // The other lease began earlier, so it has expired too. Its instance still reports that.
    assertThrows(LockLostException.class, kept::unlock);
  }

  /** Returns a new instance for "k" whose hold is lost. This thread has not learned of that yet. */
  private FencedLock lockTwiceAndLose() throws Exception {
    var loss = new CompletableFuture<LostReason>();
    FencedLock lost = client.reentrantLock("k", DEFAULTS.onLost(loss::complete));
    lost.lock();
    lost.lock();
    other.forceRelease("k");
    loss.get();
    return lost;
  }

  /**
   * Locks {@link #lock}, and reports that a database has rejected its token. The client then treats
   * the lock as lost, although the server still has the grant.
   */
  private void lockWithStaleToken() {
    lock.lock();
    LockHandle handle = lock.handle();
    String databaseError = "stale fencing token " + lock.token();

    assertThrows(
        StaleTokenException.class, () -> handle.explainFenceError("sqlite", databaseError));
    assertTrue(other.locked("k"));
  }
}
