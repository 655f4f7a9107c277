package io.fairlock;

import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * A request to the native library that has not started yet, and the three ways to run it: {@link
 * #await}, {@link #join} and {@link #start}. Each submits the request through the {@link Poller},
 * and decodes the reply with {@code read}.
 *
 * <p>A caller can give up just as its acquire is granted. The lock would then stay held without an
 * owner, so the call undoes the grant with {@code discardEncoded} or {@code discard}.
 *
 * @param read decodes the result, never on the poller's thread
 * @param discardEncoded undoes a result, without decoding it, after {@link #await} was interrupted
 * @param discard undoes a decoded result if the future of {@link #start} has already completed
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

  /**
   * Starts the call, and returns a future of its result. If the application completes that future
   * itself, the call is cancelled.
   */
  CompletableFuture<T> start() {
    Poller.Pending pending = Poller.submit(request);
    var future = new CompletableFuture<T>();
    if (trace != null) {
      trace.start();
    }

    // Cancel the call if the future completes before the reply. Overriding the future's cancel
    // method would not suffice, because orTimeout completes it without calling that method.
    future.whenComplete((result, failure) -> {
      // Cancelling the request produces a failure reply, which deliver would trace as "failed",
      // so end the trace first. This does nothing if deliver has already ended it.
      if (trace != null) {
        trace.cancel();
      }
      if (!pending.reply().isDone()) {
        Native.cancel(pending.id());
      }
    });

    // Completing the future runs the application's stages, which may block. Deliver the reply on
    // another thread, so that they cannot stall the poller.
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
      new Arrival(pending.reply()).await();
    } catch (InterruptedException e) {
      Native.cancel(pending.id());
      // If the poller has already taken the reply, the cancellation has no effect. Undo a grant in
      // that reply, because the caller will not receive it.
      pending.reply().thenAccept(this::discardIfSuccessful);
      throw e;
    }

    return read.apply(pending.reply().join().orThrow());
  }

  private T joinReply() {
    Poller.Pending pending = Poller.submit(request);
    new Arrival(pending.reply()).awaitUninterruptibly();
    return read.apply(pending.reply().join().orThrow());
  }

  /** Completes {@code future} with the reply, or discards the result if the future is done. */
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

    // Completing the future runs the caller's stages, which do the locked work. End the trace
    // first, so that it measures only the wait.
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
