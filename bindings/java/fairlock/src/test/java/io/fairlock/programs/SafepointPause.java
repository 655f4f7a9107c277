package io.fairlock.programs;

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;

/** Holds a lock while a garbage collection stops every Java thread for three leases. */
public final class SafepointPause {
  private static final long LEASE_MILLIS = 1000;
  private static final long MIN_PAUSE_MILLIS = 3 * LEASE_MILLIS;

  /** A fifth above the minimum, so that the next attempt is unlikely to fall just short. */
  private static final long TARGET_PAUSE_MILLIS = MIN_PAUSE_MILLIS + MIN_PAUSE_MILLIS / 5;

  /** Limits the growth of the loop, because a short pause says little about its speed. */
  private static final long MAX_GROWTH = 4;

  // These are empirical. The warm-up must make the JIT compile the loop.
  private static final int WARM_UP_CALLS = 20_000;
  private static final int WARM_UP_ROUNDS = 100;
  private static final int INITIAL_ROUNDS = 100_000_000;
  private static final long HEAD_START_MILLIS = 50;

  /** Receives the result of the loop, so that the JIT cannot remove it. */
  private static volatile long sink;

  public static void main(String[] arguments) throws Exception {
    for (int i = 0; i < WARM_UP_CALLS; i++) {
      sink = spin(WARM_UP_ROUNDS);
    }

    var options = LockOptions.defaults().lease(Duration.ofMillis(LEASE_MILLIS)).keepAlive(true);
    try (var client = FairlockClient.builder().build();
        var lock = client.lock("paused", options)) {
      // The speed of the loop is unknown, so it grows until the pause is long enough.
      int rounds = INITIAL_ROUNDS;
      long millis = pause(rounds);
      while (millis <= MIN_PAUSE_MILLIS) {
        long factor = Math.min(MAX_GROWTH, TARGET_PAUSE_MILLIS / Math.max(1, millis) + 1);
        rounds = Math.toIntExact(rounds * factor);
        millis = pause(rounds);
      }

      // This would throw if the lease had expired during the pause.
      lock.renew();
      System.out.println("held after a pause of over 3 s");
    }
  }

  /** Returns the milliseconds for which the collection waited for its safepoint. */
  private static long pause(int rounds) throws InterruptedException {
    var started = new CountDownLatch(1);
    var spinner =
        new Thread(() -> {
          started.countDown();
          sink = spin(rounds);
        });
    spinner.start();
    started.await();

    // The loop cannot announce that it has begun, because a call would be a safepoint.
    Thread.sleep(HEAD_START_MILLIS);

    long start = System.nanoTime();
    System.gc();
    long millis = Duration.ofNanos(System.nanoTime() - start).toMillis();

    spinner.join();
    return millis;
  }

  /** Runs a counted loop. With the options in JvmThreadsIT, its compiled code has no safepoint. */
  private static long spin(int rounds) {
    double value = 2;
    for (int i = 0; i < rounds; i++) {
      value = Math.sqrt(value + i);
    }
    return (long) value;
  }
}
