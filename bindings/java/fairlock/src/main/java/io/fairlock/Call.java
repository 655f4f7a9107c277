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
 * @param discardReply undoes a result that is not decoded, because its caller has given up
 * @param discard undoes a decoded result that no caller receives
 */
record Call<T extends @Nullable Object>(
    Request request, Function<Reply, T> read, Consumer<Reply> discardReply, Consumer<T> discard) {

  Call(Request request, Function<Reply, T> read) {
    this(request, read, reply -> {}, result -> {});
  }

  /** Creates a call without a result. */
  static Call<@Nullable Void> of(Request request) {
    return new Call<>(request, reply -> null);
  }

  /** Waits for the result. An interrupt cancels the call. */
  T await() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    Poller.Pending pending = Poller.submit(request);
    try {
      arrival(pending).acquire();
    } catch (InterruptedException e) {
      Native.cancel(pending.id());
      pending.reply().thenAccept(this::discardIfSuccessful);
      throw e;
    }
    return read.apply(pending.reply().join().orThrow());
  }

  /** Waits for the result. An interrupt has no effect, except that the thread's flag stays set. */
  T join() {
    Poller.Pending pending = Poller.submit(request);
    arrival(pending).acquireUninterruptibly();
    return read.apply(pending.reply().join().orThrow());
  }

  /** Returns a future of the result. Completing it earlier cancels the call. */
  CompletableFuture<T> start() {
    Poller.Pending pending = Poller.submit(request);
    var future = new CompletableFuture<T>();
    // Overriding `cancel` would miss `orTimeout`.
    future.whenComplete(
        (result, failure) -> {
          if (!pending.reply().isDone()) {
            Native.cancel(pending.id());
          }
        });
    // Completing the future runs the application's stages, which the poller must not do.
    pending.reply().thenAcceptAsync(reply -> deliver(reply, future), Threads.COMPLETIONS);
    return future;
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
      future.completeExceptionally(e);
      return;
    }
    if (!future.complete(result)) {
      discard.accept(result);
    }
  }

  private void discardIfSuccessful(Reply reply) {
    if (!reply.failed()) {
      discardReply.accept(reply);
    }
  }
}
