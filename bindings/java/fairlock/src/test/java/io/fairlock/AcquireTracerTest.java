package io.fairlock;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import io.fairlock.AcquireTracer.Result;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeoutException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Tests the spans that a tracer sees. Each test must consume every span that it causes. */
class AcquireTracerTest extends Fixture {
  /** For a call that cannot succeed. The exact length of its wait does not matter. */
  private static final LockOptions SHORT_WAIT = DEFAULTS.maxWait(Duration.ofMillis(300));

  private record Span(Thread caller, String key, Mode mode, Result result) {}

  private final BlockingQueue<Span> spans = new LinkedBlockingQueue<>();
  private final BlockingQueue<LogRecord> records = new LinkedBlockingQueue<>();
  private final FairlockClient traced =
      builder()
          .logLocks(true)
          .onLog(records::add)
          .tracer((key, mode) -> {
            Thread caller = Thread.currentThread();
            return result -> spans.add(new Span(caller, key, mode, result));
          })
          .build();

  @AfterEach
  void noOtherSpanHasEnded() {
    traced.close();
    assertEquals(List.of(), List.copyOf(spans));
  }

  /** Checks that the next span has already ended with a grant, and started on this thread. */
  private void assertGranted(String key, Mode mode, long token) {
    var result = new Result(key, "granted", token, /* holder= */ null, /* error= */ null);
    assertEquals(new Span(Thread.currentThread(), key, mode, result), spans.poll());
  }

  /** Checks the next span, and that the next acquire record has the same outcome. */
  private void assertEnded(Result expected) throws InterruptedException {
    assertEquals(expected, spans.take().result);

    LogRecord record;
    do {
      record = records.take();
    } while (!record.event().equals("acquire"));
    assertEquals(expected.outcome(), record.outcome());
  }

  private void assertEnded(String key, String outcome) throws InterruptedException {
    assertEnded(new Result(key, outcome, /* token= */ null, /* holder= */ null, /* error= */ null));
  }

  @Test
  void eachRequestForALockHasOneSpan() throws Exception {
    try (var lock = traced.tryLock("k", DEFAULTS.limit(2)).orElseThrow()) {
      assertGranted("k", Mode.PERMIT, lock.token());
    }

    // The span names the key that sorts first in UTF-8. In UTF-16, the other key sorts first.
    String firstInUtf8 = "\uFF21"; // A fullwidth A.
    String firstInUtf16 = "\uD83D\uDD12"; // An emoji, whose surrogates are below U+FF21.
    try (var lock = traced.lockAll(List.of(firstInUtf16, firstInUtf8))) {
      assertGranted(firstInUtf8, Mode.EXCLUSIVE, lock.tokenFor(firstInUtf8));
    }

    // Reentering a lock sends no request.
    FencedLock reader = traced.readWriteLock("k").readLock();
    reader.lock();
    reader.lock();
    assertGranted("k", Mode.SHARED, reader.token());
    reader.unlock();
    reader.unlock();

    // Campaigns, attaching and invalid calls have no span, which noOtherSpanHasEnded checks.
    traced.election("e").campaign("me").close();
    long detachedToken = other.lock("k").detach();
    traced.attach("k", detachedToken).close();
    assertThrows(IllegalArgumentException.class, () -> traced.lockAll(List.of()));
  }

  @Test
  void asyncSpanStartsOnTheCallersThreadAndEndsBeforeTheBody() throws Exception {
    var held = other.lock("k");
    CompletableFuture<Long> token =
        traced
            .async()
            .withLock(
                "k",
                lock -> {
                  assertEquals(1, spans.size());
                  return CompletableFuture.completedFuture(lock.token());
                });

    held.close();
    assertGranted("k", Mode.EXCLUSIVE, token.get());
  }

  @Test
  void heldKeyIsAnErrorOnlyAfterAWait() throws Exception {
    try (var held = other.lock("k")) {
      // A call that does not wait has no error. The span of a set names its first key.
      traced.tryLock("k");
      assertEnded("k", "not_acquired");

      traced.async().tryLockAll(List.of("k", "a")).get();
      assertEnded("a", "not_acquired");

      traced.reentrantLock("k").tryLock(0, MILLISECONDS);
      assertEnded("k", "not_acquired");

      // A timeout has an error, and names the key that was held and its holder. The wait leaves a
      // busy machine time to acquire "a" and to reach "k".
      var oneSecond = DEFAULTS.maxWait(Duration.ofSeconds(1));
      var setTimeout =
          assertThrows(
              WaitTimeoutException.class, () -> traced.lockAll(List.of("k", "a"), oneSecond));
      assertEnded(new Result("k", "timeout", /* token= */ null, "other", setTimeout));

      var asyncTimeout =
          assertFails(WaitTimeoutException.class, traced.async().lock("k", oneSecond));
      assertEnded(new Result("k", "timeout", /* token= */ null, "other", asyncTimeout));
    }
  }

  @Test
  void outageIsAFailure() throws Exception {
    server.kill();

    var outage = assertThrows(ConnectionFailedException.class, () -> traced.lock("k", SHORT_WAIT));
    assertEnded(new Result("k", "failed", /* token= */ null, /* holder= */ null, outage));
  }

  @Test
  void cancellationEndsTheSpan() throws Exception {
    try (var held = other.lock("k")) {
      // An interrupt of a blocking call.
      var task = new Task<>(() -> traced.lock("k"));
      awaitWaiters("k", 1);
      task.thread.interrupt();
      assertEnded("k", "cancelled");

      // The cancellation of a scope.
      awaitWaiters("k", 0);
      var scope = traced.async().withLock("k", CompletableFuture::completedFuture);
      awaitWaiters("k", 1);
      scope.cancel(false);
      assertEnded("k", "cancelled");

      // The timeout of a future.
      awaitWaiters("k", 0);
      var future = traced.async().lock("k");
      awaitWaiters("k", 1);
      assertFails(TimeoutException.class, future.orTimeout(1, MILLISECONDS));
      assertEnded("k", "cancelled");

      // The close of the client.
      awaitWaiters("k", 0);
      traced.async().lock("k");
      awaitWaiters("k", 1);
      traced.close();
      assertEnded("k", "cancelled");
    }
  }

  @Test
  void failingTracerDoesNotAffectTheCall() throws Exception {
    // The key selects whether the tracer throws at the start of the span or at its end.
    AcquireTracer failing =
        (key, mode) -> {
          if (key.equals("start")) {
            throw new IllegalStateException("expected by the test");
          }
          return result -> {
            throw new NoClassDefFoundError("expected by the test");
          };
        };

    try (var client = builder().tracer(failing).build()) {
      for (String key : List.of("start", "end")) {
        // Both kinds of call still get the lock, and a timeout keeps its own exception.
        client.lock(key).close();
        try (var lock = client.async().lock(key).get()) {
          assertThrows(WaitTimeoutException.class, () -> client.lock(key, SHORT_WAIT));
        }
        assertFalse(other.locked(key));
      }
    }
  }
}
