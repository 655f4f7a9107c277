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
 * The library's threads. They are daemons that end when idle, so they keep neither the JVM nor a
 * class loader alive. Each kind of callback has its own, so that none delays another.
 */
final class Threads {
  /** How long an idle thread waits for a task before it ends. */
  private static final long IDLE_SECONDS = 1;

  /** Completes the application's futures. Their stages may block, so it has no size limit. */
  static final Executor COMPLETIONS =
      retrying(pool("fairlock-completion", Integer.MAX_VALUE, new SynchronousQueue<>()));

  static final Executor POLLER = pool("fairlock-poller", 1, new LinkedBlockingQueue<>());
  static final Executor LOSSES = retrying(pool("fairlock-loss", 1, new LinkedBlockingQueue<>()));
  static final Executor LOGS = retrying(pool("fairlock-log", 1, new LinkedBlockingQueue<>()));

  private static volatile @Nullable Cleaner cleaner;

  private Threads() {}

  /**
   * Returns the cleaner, and creates it on first use. That starts a thread, which can fail, and in
   * a static initializer one failure would be permanent.
   */
  static Cleaner cleaner() {
    Cleaner current = cleaner;
    if (current == null) {
      // A race is harmless: the other cleaner ends once its objects are collected.
      current = Cleaner.create();
      cleaner = current;
    }
    return current;
  }

  /** Creates a thread that retains nothing from the thread that happens to need it first. */
  static Thread create(String name, Runnable task) {
    var thread = new Thread(null, task, name, 0, false);
    thread.setDaemon(true);
    thread.setContextClassLoader(Threads.class.getClassLoader());
    return thread;
  }

  /**
   * Postpones a task while the process is out of threads, because no caller would see the error.
   */
  private static Executor retrying(ThreadPoolExecutor pool) {
    return task -> {
      try {
        pool.execute(task);
      } catch (OutOfMemoryError e) {
        // A pool with a single thread has queued the task, and any other task starts that thread.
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
