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
 * Delivers replies from the native completion queue. Its thread is the only one that blocks in
 * native code, and it never runs application code.
 *
 * <p>It leaves native code as soon as no request is pending, because an exiting JVM waits 300 ms
 * for a thread that is there. An open client always has a pending request, for its log records.
 */
final class Poller {
  private static final Map<Long, Pending> PENDING = new ConcurrentHashMap<>();
  private static final Queue<Runnable> RETRIES = new ConcurrentLinkedQueue<>();
  private static final AtomicLong LAST_ID = new AtomicLong();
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

  /** Repeats an action that could not start a thread, at least once a second, until it can. */
  static void retry(Runnable action) {
    RETRIES.add(action);
    startIfNeeded();
  }

  private static boolean hasWork() {
    return !PENDING.isEmpty() || !RETRIES.isEmpty();
  }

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
      // A request may have seen this thread as running after its last check.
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
      // The process is still out of threads.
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
