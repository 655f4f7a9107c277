package io.fairlock.programs;

import io.fairlock.FairlockClient;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.FutureTask;

/** Waits for a key in the common pool, which must have one worker and at most four spares. */
public final class CommonPool {
  public static void main(String[] arguments) throws Exception {
    try (var client = FairlockClient.builder().build()) {
      var held = client.lock("k");

      // Each way of waiting gets a spare, so the holder's own task can still run.
      List<FutureTask<?>> waiters = new ArrayList<>();
      waiters.add(start(() -> client.lock("k").close()));
      waiters.add(start(() -> lockUninterruptibly(client)));
      awaitWaiters(client, 2);
      start(() -> System.out.println("the holder's task ran")).get();

      // The third waiter gets no spare, so the fourth does not start. That has no event, so wait
      // for longer than the 100 ms after which a waiter asks for a spare.
      waiters.add(start(() -> client.lock("k").close()));
      waiters.add(start(() -> client.lock("k").close()));
      awaitWaiters(client, 3);
      Thread.sleep(500);
      System.out.println("waiters: " + client.waiters("k").count());

      held.close();
      for (FutureTask<?> waiter : waiters) {
        waiter.get();
      }
    }
  }

  private interface Work {
    void run() throws Exception;
  }

  /** Starts work whose future, unlike a fork-join task, never runs it on the waiting thread. */
  private static FutureTask<?> start(Work work) {
    var task =
        new FutureTask<>(() -> {
          work.run();
          return null;
        });
    ForkJoinPool.commonPool().execute(task);
    return task;
  }

  private static void lockUninterruptibly(FairlockClient client) {
    var lock = client.reentrantLock("k");
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();
    System.out.println("interrupted: " + Thread.interrupted());
  }

  private static void awaitWaiters(FairlockClient client, int count) throws InterruptedException {
    while (client.waiters("k").count() < count) {
      Thread.sleep(5);
    }
  }
}
