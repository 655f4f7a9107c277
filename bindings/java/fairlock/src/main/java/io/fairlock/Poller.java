package io.fairlock;

import java.util.Map;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;

/**
 * Submits requests to the native library, and delivers their replies.
 *
 * <p>{@link #submit} registers a future under a new ID, and starts the poller's thread unless it is
 * running. That thread takes batches of replies from the native completion queue, and completes
 * their futures. It is the only thread that blocks in native code, and it never runs application
 * code.
 *
 * <p>An exiting JVM waits 300 ms for a thread that is in native code, so the thread stops polling
 * as soon as it has no work. An open client keeps it polling, because the client has a pending
 * request for its log records.
 */
final class Poller {
  private static final Map<Long, Pending> PENDING = new ConcurrentHashMap<>();

  /** The actions that were passed to {@link #retry} and have not succeeded yet. */
  private static final Queue<Runnable> RETRIES = new ConcurrentLinkedQueue<>();

  private static final AtomicLong LAST_ID = new AtomicLong();

  /** Whether {@link #run} is scheduled or running, so that it is not scheduled twice. */
  private static final AtomicBoolean RUNNING = new AtomicBoolean();

  private Poller() {}

  /** A request in flight. Its reply always completes normally, on the poller's thread. */
  record Pending(long id, CompletableFuture<Reply> reply) {}

  static Pending submit(Request request) {
    var pending = new Pending(LAST_ID.incrementAndGet(), new CompletableFuture<>());
    PENDING.put(pending.id, pending);

    try {
      startIfNeeded();
      Native.submit(pending.id, request.toByteArray());
    } catch (RuntimeException | Error e) {
      PENDING.remove(pending.id);
      throw e;
    }
    return pending;
  }

  /**
   * Queues an action that has failed because the process could not start a thread. The poller
   * repeats it after each poll until it succeeds. A poll waits for at most a second.
   */
  static void retry(Runnable action) {
    RETRIES.add(action);
    startIfNeeded();
  }

  private static boolean hasWork() {
    return !PENDING.isEmpty() || !RETRIES.isEmpty();
  }

  /**
   * Starts polling if there is work, unless the poller is running.
   *
   * @throws OutOfMemoryError if the process cannot start a thread
   */
  private static void startIfNeeded() {
    if (!RUNNING.get() && hasWork() && RUNNING.compareAndSet(false, true)) {
      try {
        Threads.POLLER.execute(Poller::run);
      } catch (OutOfMemoryError e) {
        RUNNING.set(false);
        throw e;
      }
    }
  }

  private static void run() {
    try {
      while (hasWork()) {
        deliverBatch();
        runRetries();
      }
    } finally {
      RUNNING.set(false);
      // A request that was submitted after the loop's last check may have found RUNNING still set,
      // and so not have started the poller. Check again on its behalf.
      startIfNeeded();
    }
  }

  /** Runs the postponed actions in order. One that fails again stays at the head of the queue. */
  private static void runRetries() {
    try {
      while (!RETRIES.isEmpty()) {
        RETRIES.element().run();
        RETRIES.remove();
      }
    } catch (OutOfMemoryError e) {
      // The process is still out of threads. Try again after the next poll.
    }
  }

  private static void deliverBatch() {
    var batch = new Value(Native.poll());
    for (Value completion : batch.list(Function.identity())) {
      Pending pending = PENDING.remove(completion.field("id").number());
      if (pending != null) {
        pending.reply.complete(new Reply(completion.field("reply")));
      }
    }
  }
}
