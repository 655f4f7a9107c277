package io.fairlock.programs;

import io.fairlock.FairlockClient;
import java.util.ArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** Queues 10,000 virtual threads for one key, and prints how many got it. */
public final class VirtualThreads {
  private static final int COUNT = 10_000;
  private static final long POLL_MILLIS = 20;

  /** Only the distributed lock keeps the increments from overlapping. */
  private static volatile int granted;

  public static void main(String[] arguments) throws Exception {
    try (var client = FairlockClient.builder().build();
        var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      var tasks = new ArrayList<Future<?>>();
      try (var first = client.lock("k")) {
        for (int i = 0; i < COUNT; i++) {
          tasks.add(
              threads.submit(() -> {
                try (var lock = client.lock("k")) {
                  granted++;
                }
                return null;
              }));
        }

        // A thread that pinned the carrier would keep the others from joining the queue.
        while (client.inspect("k").waiters() < COUNT) {
          Thread.sleep(POLL_MILLIS);
        }
      }

      for (Future<?> task : tasks) {
        task.get();
      }
    }
    System.out.println(granted);
  }
}
