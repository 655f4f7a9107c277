package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import io.fairlock.LockLostException;
import io.fairlock.WaitTimeoutException;
import io.fairlock.spring.CurrentLock;
import io.fairlock.spring.Locked;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** Tests how {@link Locked} chooses, acquires, holds and loses its key. */
class LockedTest extends ShopFixture {
  @Test
  void lockedIsReentrantAndRestoresTheCurrentLock() {
    orders.run(
        1,
        () -> {
          long token = CurrentLock.get("order:1").token();
          orders.run(1, () -> assertEquals(2, CurrentLock.get("order:1").getHoldCount()));

          // A nested lock on another key has its own grant, and leaves the outer one visible.
          orders.run(2, () -> assertNotEquals(token, CurrentLock.get("order:2").token()));
          orders.run(2, () -> assertEquals(token, CurrentLock.get("order:1").token()));

          // The nested calls have ended, and only the outer lock remains.
          assertThrows(IllegalStateException.class, () -> CurrentLock.get("order:2"));
          assertEquals(token, CurrentLock.get("order:1").token());
          assertTrue(client.locked("order:1"));
        });

    assertFalse(client.locked("order:1"));
    assertThrows(IllegalStateException.class, () -> CurrentLock.get("order:1"));
  }

  @Test
  void selfCallGetsNoLockOfAnotherKey() {
    Runnable getOrderLock = () -> CurrentLock.get("order:1");

    // The error names the missing key, the held key and the likely cause.
    var error = assertThrows(IllegalStateException.class, () -> orders.runInBatch(1, getOrderLock));
    String message = error.getMessage();
    for (String part : List.of("\"order:1\"", "\"batch\"", "same bean")) {
      assertTrue(message.contains(part), message);
    }

    // The self-call is safe if an enclosing method holds its key.
    orders.run(1, () -> orders.runInBatch(1, getOrderLock));
  }

  @Test
  void currentLockBelongsToOneThread() {
    Runnable assertNoLock =
        () -> assertThrows(IllegalStateException.class, () -> CurrentLock.get("order:1"));
    orders.run(1, () -> CompletableFuture.runAsync(assertNoLock).join());
  }

  @Test
  void lockedReleasesAfterAnException() {
    Runnable failing =
        () -> {
          throw new ArithmeticException();
        };

    assertThrows(ArithmeticException.class, () -> orders.run(1, failing));
    assertFalse(client.locked("order:1"));
  }

  @Test
  void lockedWaitEndsWithATimeoutOrAnInterrupt() throws Exception {
    try (var lock = client.lock("order:1")) {
      // The timeout identifies the holder, and reports that this call was first in the queue.
      var timeout = assertThrows(WaitTimeoutException.class, () -> orders.run(1, () -> {}));
      assertEquals("order:1", timeout.key().orElseThrow());
      assertEquals(lock.token(), timeout.holder().orElseThrow().token());
      assertEquals(1, timeout.position().orElseThrow());

      // This method has no maxWait, so only an interrupt can end the call. The thread's flag must
      // stay set.
      Executable waitWithoutLimit = () -> orders.runIgnoringLoss(() -> {});
      Thread.currentThread().interrupt();
      assertThrows(IllegalStateException.class, waitWithoutLimit);
      assertTrue(Thread.interrupted());

      // The same applies to an interrupt that arrives while the call is in the queue.
      interruptOnceQueued(Thread.currentThread());
      assertThrows(IllegalStateException.class, waitWithoutLimit);
      assertTrue(Thread.interrupted());
    }

    // Wait until the cancelled request is gone, because the tests share the server.
    client.lock("order:1").close();
  }

  /** Interrupts {@code thread} from the background, once "order:1" has a waiter. */
  void interruptOnceQueued(Thread thread) {
    CompletableFuture.runAsync(() -> {
      while (client.waiters("order:1").count() == 0) {
        Thread.yield();
      }
      thread.interrupt();
    });
  }

  @Test
  void lockedRunsOnTheThreadOfAsync() throws Exception {
    var holdCount = new CompletableFuture<Integer>();
    try (var lock = client.lock("order:1")) {
      // If the caller's thread acquired the key, this call would block.
      orders.runLater(() -> holdCount.complete(client.reentrantLock("order:1").getHoldCount()));
    }
    assertEquals(1, holdCount.get());

    // Wait for the release, because the tests share the server.
    client.lock("order:1").close();
  }

  @Test
  void lossThrowsUnlessTurnedOff() {
    assertThrows(LockLostException.class, () -> orders.run(1, this::loseTheLock));
    orders.runIgnoringLoss(this::loseTheLock);
  }

  /**
   * The outer method may have read data under the lost grant. With a new grant, a write that is
   * based on that data would pass the fence.
   */
  @Test
  void nestedCallGetsNoNewGrantAfterALoss() {
    orders.runIgnoringLoss(() -> {
      orders.runIgnoringLoss(this::loseTheLock);

      // A call for the lost key throws, even from inside a method that holds another key.
      Runnable reenter = () -> orders.runIgnoringLoss(() -> fail("got a new grant"));
      assertThrows(LockLostException.class, reenter::run);
      orders.run(2, () -> assertThrows(LockLostException.class, reenter::run));
    });

    // The key can be acquired again once the outermost method has returned.
    orders.run(1, () -> {});
  }

  @Test
  void evictedMethodKeepsItsKeyUntilItReturns() {
    orders.runIgnoringLoss(() -> {
      client.evict("order:1");
      awaitLoss(client);

      // Neither the check nor a nested call has released the key.
      assertThrows(LockLostException.class, () -> orders.run(1, () -> fail("got a new grant")));
      assertTrue(client.tryLock("order:1").isEmpty());
    });

    assertFalse(client.locked("order:1"));
  }

  /** SpEL evaluates an unknown variable as null, so every call would lock "order:null". */
  @Test
  void unknownVariableIsNotAKey() {
    var error =
        assertThrows(IllegalArgumentException.class, () -> orders.lockMisspelledVariable(1));
    assertTrue(error.getMessage().contains("#di is null or not a parameter"), error.getMessage());
  }

  /** Locking the string form of a collection would lock none of its elements. */
  @Test
  void collectionIsNotAKey() {
    for (Object ids : List.of(List.of(1, 2), new long[] {1, 2}, new Account[] {new Account()})) {
      assertSuggestsLockAll(() -> orders.lockBareArgument(ids));
      assertSuggestsLockAll(() -> orders.lockPrefixedArgument(ids));
    }

    // The same methods accept a single ID.
    orders.lockBareArgument(1);
    orders.lockPrefixedArgument(1);
  }

  static void assertSuggestsLockAll(Executable call) {
    String message = assertThrows(IllegalArgumentException.class, call).getMessage();
    assertTrue(message.contains("lockAll"), message);
  }

  /**
   * The default {@code toString} differs between equal objects, so they would get different locks.
   */
  @Test
  void identityIsNotAKey() {
    assertSuggestsId(() -> orders.lockBareArgument(new Account()));
    assertSuggestsId(() -> orders.lockPrefixedArgument(new Account()));

    // A record has its own toString, so it is accepted.
    record Id(long value) {}
    orders.lockPrefixedArgument(new Id(1));
  }

  static void assertSuggestsId(Executable call) {
    String message = assertThrows(IllegalArgumentException.class, call).getMessage();
    assertTrue(message.contains("use its ID"), message);
  }
}
