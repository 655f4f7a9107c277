import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;

/** The Java driver. See ../test_busy.py for the workloads, which also determine the API. */
public final class Driver {
  private static final int THREADS = 100;
  private static final int PAIRS = 30_000;
  // Lets all threads start before any of them spins.
  private static final Duration START_DELAY = Duration.ofSeconds(1);
  private static final Duration PAIR_LEASE = Duration.ofHours(1);

  public static void main(String[] arguments) throws Exception {
    // The first argument names the API, which the workload already implies.
    String workload = arguments[1];
    var lease = Duration.ofSeconds(Long.parseLong(arguments[2]));

    try (var client = FairlockClient.builder().build();
        var lock = client.lock("held", LockOptions.defaults().lease(lease).keepAlive(true))) {
      if (workload.equals("spin")) {
        spin(lease);
      } else {
        burst(client);
      }
      lock.check();
    }
  }

  private static void spin(Duration duration) throws InterruptedException {
    long end = System.nanoTime() + START_DELAY.plus(duration).toNanos();
    Callable<Void> task =
        () -> {
          Thread.sleep(START_DELAY.toMillis());
          while (System.nanoTime() - end < 0) {}
          return null;
        };

    var pool = Executors.newFixedThreadPool(THREADS);
    pool.invokeAll(Collections.nCopies(THREADS, task));
    pool.shutdown();
  }

  private static void burst(FairlockClient client) {
    var options = LockOptions.defaults().lease(PAIR_LEASE);
    var pairs = new CompletableFuture<?>[PAIRS];
    for (int key = 0; key < PAIRS; key++) {
      var acquired = client.async().lock(String.valueOf(key), options);
      pairs[key] = acquired.thenCompose(LockHandle::closeAsync);
    }
    CompletableFuture.allOf(pairs).join();
  }
}
