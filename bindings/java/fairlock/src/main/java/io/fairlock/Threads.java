package io.fairlock;

import java.lang.ref.Cleaner;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * The library's threads. They are daemons that end when idle, so they keep neither the JVM nor a
 * class loader alive. Each kind of callback has its own, so that none delays another.
 */
final class Threads {
  static final Cleaner CLEANER = Cleaner.create();

  /** Completes the application's futures. Their stages may block, so it has no size limit. */
  static final Executor COMPLETIONS =
      pool("fairlock-completion", Integer.MAX_VALUE, new SynchronousQueue<>());

  static final Executor POLLER = pool("fairlock-poller", 1, new LinkedBlockingQueue<>());
  static final Executor LOSSES = pool("fairlock-loss", 1, new LinkedBlockingQueue<>());
  static final Executor LOGS = pool("fairlock-log", 1, new LinkedBlockingQueue<>());

  private Threads() {}

  /** Creates a thread that retains nothing from the thread that happens to need it first. */
  static Thread create(String name, Runnable task) {
    var thread = new Thread(null, task, name, 0, false);
    thread.setDaemon(true);
    thread.setContextClassLoader(Threads.class.getClassLoader());
    return thread;
  }

  private static Executor pool(String name, int size, BlockingQueue<Runnable> queue) {
    return new ThreadPoolExecutor(0, size, 1, TimeUnit.SECONDS, queue, task -> create(name, task));
  }
}
