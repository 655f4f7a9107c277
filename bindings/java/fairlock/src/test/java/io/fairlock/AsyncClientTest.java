package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.Test;

class AsyncClientTest extends Fixture {
  /** Only undoing the grant frees the key in time. A release does not. */
  private static final LockOptions RETAINED = DEFAULTS.minHold(Duration.ofHours(1));

  @Test
  void orTimeoutLeavesTheQueue() throws Exception {
    try (var held = other.lock("k")) {
      CompletableFuture<LockHandle> waiting = client.async().lock("k");
      awaitWaiters("k", 1);
      assertFails(TimeoutException.class, waiting.orTimeout(1, TimeUnit.MILLISECONDS));
      awaitWaiters("k", 0);
    }
  }

  @Test
  void grantThatWaitsForTheExecutorIsReleasedAfterACancel() throws Exception {
    var tasks = new LinkedBlockingQueue<Runnable>();
    try (var stalled = builder().executor(tasks::add).build()) {
      CompletableFuture<Optional<LockHandle>> future = stalled.async().tryLock("k", RETAINED);
      Runnable completion = tasks.take();
      assertTrue(future.cancel(false));
      completion.run();
      other.lock("k", DEFAULTS.maxWait(Duration.ofSeconds(20))).close();
    }
  }

  @Test
  void rejectedCompletionFailsTheFutureAndReleasesTheGrant() throws Exception {
    ExecutorService executor = Executors.newSingleThreadExecutor();
    executor.shutdown();
    try (var rejecting = builder().executor(executor).build()) {
      assertFails(RejectedExecutionException.class, rejecting.async().lock("k", RETAINED));
      other.lock("k", DEFAULTS.maxWait(Duration.ofSeconds(20))).close();
    }
  }

  @Test
  void cancelThatRacesWithTheGrantLeaksNothing() throws Exception {
    for (int i = 0; i < 1000; i++) {
      CompletableFuture<LockHandle> future = client.async().lock("k");
      LockSupport.parkNanos(i * 1000L);
      if (!future.cancel(false)) {
        future.get().close();
      }
    }
    other.lock("k", DEFAULTS.maxWait(Duration.ofSeconds(20))).close();
  }

  @Test
  void stageMayMakeBlockingCalls() throws Exception {
    CompletableFuture<Boolean> released;
    try (var held = other.lock("k")) {
      released =
          client
              .async()
              .lock("k")
              .thenApply(lock -> lock.releaseAsync().join() && !client.locked("k"));
    }
    assertTrue(released.get());
  }

  @Test
  void withLockHoldsUntilTheStageCompletesEvenIfCancelled() throws Exception {
    var started = new CompletableFuture<LockHandle>();
    var work = new CompletableFuture<String>();
    CompletableFuture<String> result =
        client
            .async()
            .withLock(
                "k",
                lock -> {
                  started.complete(lock);
                  return work;
                });
    LockHandle lock = started.get();
    result.cancel(false);
    lock.renew();
    work.complete("done");
    assertEquals(Optional.empty(), lock.waitLost());
  }

  @Test
  void withLockDoesNotStartBesideAFallback() throws Exception {
    LockHandle held = other.lock("k");
    var started = new CompletableFuture<Object>();
    CompletableFuture<Boolean> result =
        client
            .async()
            .withLock(
                "k", RETAINED, lock -> CompletableFuture.completedFuture(started.complete(lock)));
    awaitWaiters("k", 1);
    // The fallback returns once the request has been granted and undone.
    CompletableFuture<Boolean> fallback =
        result.exceptionally(failure -> held.release() && other.async().lock("k").join().release());
    result.cancel(false);
    assertTrue(fallback.get());
    assertFalse(started.isDone());
  }

  @Test
  void withLockUndoesAGrantThatIsLostBeforeTheBodyStarts() throws Exception {
    var tasks = new LinkedBlockingQueue<Runnable>();
    var lost = new CompletableFuture<LostReason>();
    LockOptions options = RETAINED.lease(Duration.ofSeconds(8)).onLost(lost::complete);
    try (var stalled = builder().executor(tasks::add).build()) {
      var result = stalled.async().withLock("k", options, lock -> fail("the body ran"));
      Runnable completion = tasks.take();
      lost.get();
      completion.run();
      assertFails(LockLostException.class, result);
      other.lock("k", DEFAULTS.maxWait(Duration.ofSeconds(20))).close();
    }
  }

  @Test
  void cancellingWithLockLeavesTheQueue() throws Exception {
    try (var held = other.lock("k")) {
      CompletableFuture<Object> result = client.async().withLock("k", lock -> fail("the body ran"));
      awaitWaiters("k", 1);
      result.cancel(false);
      awaitWaiters("k", 0);
    }
  }

  @Test
  void withLockAllReleasesBeforeItReturnsTheResult() throws Exception {
    CompletableFuture<List<String>> keys =
        client
            .async()
            .withLockAll(
                List.of("b", "a"),
                DEFAULTS,
                lock -> CompletableFuture.completedFuture(lock.keys()));
    assertEquals(List.of("a", "b"), keys.get());
    assertEquals(0, other.status().held());
  }

  @Test
  void failureOfTheBodyTakesPrecedenceOverALoss() {
    assertFails(
        LockLostException.class,
        client.async().withLock("k", lock -> other.async().forceRelease("k")));
    assertFails(
        ArithmeticException.class,
        client
            .async()
            .withLock(
                "k",
                lock -> {
                  other.forceRelease("k");
                  throw new ArithmeticException();
                }));
  }

  @Test
  void observerRepeatsAChangeThatWasNotDelivered() throws Exception {
    var tasks = new LinkedBlockingQueue<Runnable>();
    try (var stalled = builder().executor(tasks::add).build();
        var leadership = other.election("k").campaign("me")) {
      Election.Observer observer = stalled.election("k").observe();
      CompletableFuture<Optional<Leader>> future = observer.nextAsync();
      Runnable completion = tasks.take();
      future.cancel(false);
      assertEquals(
          Optional.of(new Leader(Bytes.of("me"), leadership.token(), "other")), observer.next());
      completion.run();
    }
  }
}
