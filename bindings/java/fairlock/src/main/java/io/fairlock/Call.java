package io.fairlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * A request that has not started yet, and the ways to wait for its result.
 *
 * @param read decodes the result, never on the poller's thread
 * @param discardEncoded undoes a result that is not decoded, because its caller has given up
 * @param discard undoes a decoded result that no caller receives
 * @param trace observes the call, if it is an acquire and the client has a tracer
 */
record Call<T extends @Nullable Object>(
    Request request,
    Function<Value, T> read,
    Consumer<Value> discardEncoded,
    Consumer<T> discard,
    @Nullable Trace<T> trace) {

  /** A way to wait for the result, which can throw {@code E}. */
  private interface Wait<T extends @Nullable Object, E extends Exception> {
    T run() throws E;
  }

  Call(Request request, Function<Value, T> read) {
    this(request, read, encoded -> {}, result -> {});
  }

  Call(
      Request request,
      Function<Value, T> read,
      Consumer<Value> discardEncoded,
      Consumer<T> discard) {
    this(request, read, discardEncoded, discard, null);
  }

  /** Creates a call without a result. */
  static Call<@Nullable Void> of(Request request) {
    return new Call<>(request, result -> null);
  }

  Call<T> withTrace(Trace<T> trace) {
    return new Call<>(request, read, discardEncoded, discard, trace);
  }

  /** Waits for the result. An interrupt cancels the call. */
  T await() throws InterruptedException {
    return trace == null ? awaitReply() : traced(trace, this::awaitReply);
  }

  /** Waits for the result. An interrupt has no effect, except that the thread's flag stays set. */
  T join() {
    return trace == null ? joinReply() : traced(trace, this::joinReply);
  }

  /** Returns a future of the result. Completing it earlier cancels the call. */
  CompletableFuture<T> start() {
    Poller.Pending pending = Poller.submit(request);
    var future = new CompletableFuture<T>();
    if (trace != null) {
      trace.start();
    }

    // This sees every early completion, whereas overriding cancel would miss orTimeout.
    future.whenComplete(
        (result, failure) -> {
          // End the trace first, or deliver could report the cancelled call as failed.
          if (trace != null) {
            trace.cancel();
          }
          if (!pending.reply().isDone()) {
            Native.cancel(pending.id());
          }
        });

    // Completing the future runs the application's stages, which the poller must not do.
    pending.reply().thenAcceptAsync(reply -> deliver(reply, future), Threads.COMPLETIONS);
    return future;
  }

  private <E extends Exception> T traced(Trace<T> trace, Wait<T, E> wait) throws E {
    trace.start();

    T result;
    try {
      result = wait.run();
    } catch (Throwable e) {
      trace.fail(e);
      throw e;
    }

    trace.succeed(result);
    return result;
  }

  private T awaitReply() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }

    Poller.Pending pending = Poller.submit(request);
    try {
      arrival(pending).acquire();
    } catch (InterruptedException e) {
      Native.cancel(pending.id());
      // The cancellation can come too late to prevent a grant.
      pending.reply().thenAccept(this::discardIfSuccessful);
      throw e;
    }

    return read.apply(pending.reply().join().orThrow());
  }

  private T joinReply() {
    Poller.Pending pending = Poller.submit(request);
    arrival(pending).acquireUninterruptibly();
    return read.apply(pending.reply().join().orThrow());
  }

  /**
   * Returns a semaphore that the reply releases. Waiting for the future itself would run other
   * tasks of a fork-join pool on this thread, where they deadlock or enter the locks that it holds.
   */
  private static Semaphore arrival(Poller.Pending pending) {
    var arrived = new Semaphore(0);
    pending.reply().thenRun(arrived::release);
    return arrived;
  }

  private void deliver(Reply reply, CompletableFuture<T> future) {
    T result;
    try {
      result = read.apply(reply.orThrow());
    } catch (RuntimeException e) {
      if (trace != null) {
        trace.fail(e);
      }
      future.completeExceptionally(e);
      return;
    }

    // The caller's stages run the locked work, so the trace ends before them.
    if (trace != null) {
      trace.succeed(result);
    }
    if (!future.complete(result)) {
      discard.accept(result);
    }
  }

  private void discardIfSuccessful(Reply reply) {
    if (!reply.failed()) {
      discardEncoded.accept(reply.orThrow());
    }
  }
}
