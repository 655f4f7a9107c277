package io.fairlock;

import java.lang.ref.Cleaner;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import org.jspecify.annotations.Nullable;

/**
 * The library's thread pools and its cleaner. The pools' threads are daemons that end when idle, so
 * they keep neither the JVM nor a class loader alive. Each kind of callback has its own pool, so
 * that no kind delays another.
 */
final class Threads {
  /** How long an idle thread waits for a task before it ends. */
  private static final long IDLE_SECONDS = 1;

  /** Completes the application's futures. Their stages may block, so it has no size limit. */
  static final Executor COMPLETIONS =
      retrying(pool("fairlock-completion", Integer.MAX_VALUE, new SynchronousQueue<>()));

  /** Runs the loop of {@link Poller}. */
  static final Executor POLLER = pool("fairlock-poller", 1, new LinkedBlockingQueue<>());

  /** Runs the listeners of {@link LockOptions#onLost}. */
  static final Executor LOSSES = retrying(pool("fairlock-loss", 1, new LinkedBlockingQueue<>()));

  /** Publishes the log records of all clients. */
  static final Executor LOGS = retrying(pool("fairlock-log", 1, new LinkedBlockingQueue<>()));

  private static volatile @Nullable Cleaner cleaner;

  private Threads() {}

  /**
   * Returns the cleaner, and creates it on first use. Creating it starts a thread, which can fail.
   * The next call then tries again, whereas a failure in a static initializer would be permanent.
   */
  static Cleaner cleaner() {
    Cleaner current = cleaner;
    if (current == null) {
      // Two threads may each create a cleaner. That is harmless: the thread of the cleaner that is
      // overwritten ends once its objects have been collected.
      current = Cleaner.create();
      cleaner = current;
    }
    return current;
  }

  /**
   * Creates a daemon thread. It inherits neither the thread-locals nor the context class loader of
   * the thread that happens to start it, because it would keep them alive.
   */
  static Thread create(String name, Runnable task) {
    var thread = new Thread(null, task, name, 0, false);
    thread.setDaemon(true);
    thread.setContextClassLoader(Threads.class.getClassLoader());
    return thread;
  }

  /**
   * Wraps a pool so that a task is postponed, not lost, if the process cannot start a thread. The
   * JVM reports that as an {@link OutOfMemoryError}, which no caller of the library would see,
   * because the tasks are submitted in the background.
   */
  private static Executor retrying(ThreadPoolExecutor pool) {
    return task -> {
      try {
        pool.execute(task);
      } catch (OutOfMemoryError e) {
        // A single-threaded pool queues the task before it starts its thread. Submitting the task
        // again would run it twice, so submit an empty task, which starts the thread.
        boolean taskIsQueued = pool.getMaximumPoolSize() == 1;
        Runnable next = taskIsQueued ? () -> {} : task;
        Poller.retry(() -> pool.execute(next));
      }
    };
  }

  private static ThreadPoolExecutor pool(String name, int size, BlockingQueue<Runnable> queue) {
    return new ThreadPoolExecutor(
        0, size, IDLE_SECONDS, TimeUnit.SECONDS, queue, task -> create(name, task));
  }
}
