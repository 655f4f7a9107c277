package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.lang.ref.Reference;
import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Timeout;

/**
 * Gives each test an embedded server, a client, and a second client that competes with it.
 *
 * <p>Most waits in the tests have no limit of their own. The timeout of ten minutes only ends a
 * test that hangs, so it is generous.
 */
@Timeout(600)
abstract class Fixture {
  static final LockOptions DEFAULTS = LockOptions.defaults();

  /**
   * Limits the wait for a key that is being released. It suits a busy machine, yet is shorter than
   * the default lease of 30 s, so that an expiry cannot hide a leaked grant.
   */
  static final Duration RELEASE_TIMEOUT = Duration.ofSeconds(20);

  private static final long POLL_MILLIS = 5;

  final Server server = Server.builder().listen("127.0.0.1:0").start();
  final FairlockClient client = builder().name("first").build();
  final FairlockClient other = builder().name("other").build();

  @AfterEach
  void stop() {
    client.close();
    other.close();
    server.close();
  }

  FairlockClient.Builder builder() {
    return FairlockClient.builder().servers(server.address());
  }

  void awaitWaiters(String key, int count) throws InterruptedException {
    await(() -> other.waiters(key).count() == count);
  }

  /** Checks that the other client can lock the key within {@link #RELEASE_TIMEOUT}. */
  void assertBecomesFree(String key) throws InterruptedException {
    other.lock(key, DEFAULTS.maxWait(RELEASE_TIMEOUT)).close();
  }

  /** Polls until the condition holds. The timeout of the test ends the wait. */
  static void await(BooleanSupplier condition) throws InterruptedException {
    while (!condition.getAsBoolean()) {
      Thread.sleep(POLL_MILLIS);
    }
  }

  /** Runs the garbage collector until it has cleared the reference. */
  static void awaitCollection(Reference<?> reference) throws InterruptedException {
    await(() -> {
      System.gc();
      return reference.refersTo(null);
    });
  }

  /** Waits for the future to fail with the given type of exception, and returns that exception. */
  static <E extends Throwable> E assertFails(Class<E> type, Future<?> future) {
    ExecutionException failure = assertThrows(ExecutionException.class, future::get);
    return assertInstanceOf(type, failure.getCause());
  }

  /** A task that starts at once on its own thread, which a test can interrupt. */
  static final class Task<T> extends FutureTask<T> {
    final Thread thread = new Thread(this);

    Task(Callable<T> body) {
      super(body);
      thread.setDaemon(true);
      thread.start();
    }
  }
}
