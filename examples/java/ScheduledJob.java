// Runs a scheduled job once, although three workers start it.
//
// The lock keeps the workers from running at the same time, and a completion record makes the
// later ones skip the job. If a worker crashes before it writes the record, the next one runs it.

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;

class ScheduledJob {
  // The completion record. A real job would store it in a database.
  static volatile int runs;

  static Void work() throws InterruptedException {
    var options = LockOptions.defaults().lease(Duration.ofSeconds(10)).keepAlive(true);
    try (var client = FairlockClient.builder().build();
        var lock = client.lock("nightly-report", options)) {
      if (runs == 0) {
        System.out.println("running the report");
        Thread.sleep(50);
        runs += 1;
      } else {
        System.out.println("report already done, skipping");
      }
    }
    return null;
  }

  public static void main(String[] args) throws Exception {
    var threads = Executors.newCachedThreadPool();
    var workers = threads.invokeAll(Collections.<Callable<Void>>nCopies(3, ScheduledJob::work));
    threads.shutdown();
    for (var worker : workers) {
      worker.get();
    }
    System.out.println("runs: " + runs);
  }
}
