package io.fairlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * Lets one thread wait for a reply.
 *
 * <p>The thread waits for a semaphore instead of the reply's future. A worker of a fork-join pool
 * that waits for a future can run other tasks of the pool in the meantime. Those tasks could
 * deadlock with the waiting task, or re-enter the locks that its thread holds.
 *
 * <p>A worker of the common pool lets that pool start a spare worker, because the key's holder may
 * need the pool to finish. Any other pool keeps the size that the application chose.
 */
final class Arrival implements ForkJoinPool.ManagedBlocker {
  /** How long a worker waits before it asks for a spare. An ordinary reply starts no thread. */
  private static final long SPARE_DELAY_MILLIS = 100;

  /**
   * Limits waiters to half of the common pool's spare workers. Once the pool has none left, it
   * rejects the application's own calls of {@link CompletableFuture#join}.
   */
  private static final Semaphore SPARES =
      new Semaphore(
          Integer.getInteger("java.util.concurrent.ForkJoinPool.common.maximumSpares", 256) / 2);

  private final Semaphore arrived = new Semaphore(0);

  Arrival(CompletableFuture<Reply> reply) {
    reply.thenRun(arrived::release);
  }

  void await() throws InterruptedException {
    if (ForkJoinTask.getPool() != ForkJoinPool.commonPool()) {
      arrived.acquire();
      return;
    }

    while (!arrived.tryAcquire(SPARE_DELAY_MILLIS, TimeUnit.MILLISECONDS)) {
      if (awaitWithSpare()) {
        return;
      }
    }
  }

  /** Like {@link #await}, but an interrupt only leaves the thread's flag set. */
  void awaitUninterruptibly() {
    boolean interrupted = false;
    while (true) {
      try {
        await();
        break;
      } catch (InterruptedException e) {
        interrupted = true;
      }
    }

    if (interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  @Override
  public boolean block() throws InterruptedException {
    arrived.acquire();
    return true;
  }

  @Override
  public boolean isReleasable() {
    return arrived.tryAcquire();
  }

  /** Waits while a spare replaces this worker. Returns false at once if no spare is available. */
  private boolean awaitWithSpare() throws InterruptedException {
    if (!SPARES.tryAcquire()) {
      return false;
    }

    try {
      ForkJoinPool.managedBlock(this);
      return true;
    } catch (RejectedExecutionException | OutOfMemoryError e) {
      // The pool or the process is out of threads. Throwing would abandon the pending request.
      return false;
    } finally {
      SPARES.release();
    }
  }
}
