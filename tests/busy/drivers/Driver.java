import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;

/** The Java driver. See ../test_busy.py for the workloads, which also determine the API. */
public final class Driver {
  private static final int THREADS = 100;
  private static final int PAIRS = 30_000;

  public static void main(String[] arguments) throws Exception {
    var lease = Duration.ofSeconds(Long.parseLong(arguments[2]));
    try (var client = FairlockClient.builder().build();
        var lock = client.lock("held", LockOptions.defaults().lease(lease).keepAlive(true))) {
      if (arguments[1].equals("spin")) {
        spin(lease);
      } else {
        burst(client);
      }
      lock.check();
    }
  }

  private static void spin(Duration duration) throws InterruptedException {
    long end = System.nanoTime() + duration.plusSeconds(1).toNanos();
    Callable<Void> task =
        () -> {
          Thread.sleep(1000);
          while (System.nanoTime() - end < 0) {}
          return null;
        };

    var pool = Executors.newFixedThreadPool(THREADS);
    pool.invokeAll(Collections.nCopies(THREADS, task));
    pool.shutdown();
  }

  private static void burst(FairlockClient client) {
    var options = LockOptions.defaults().lease(Duration.ofHours(1));
    var pairs = new CompletableFuture<?>[PAIRS];
    Arrays.setAll(
        pairs,
        key ->
            client.async().lock(String.valueOf(key), options).thenCompose(LockHandle::closeAsync));
    CompletableFuture.allOf(pairs).join();
  }
}
