package io.fairlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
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
      return read.apply(pending.reply().get().orThrow());
    } catch (InterruptedException e) {
      Native.cancel(pending.id());
      pending.reply().thenAccept(this::discardIfSuccessful);
      throw e;
    } catch (ExecutionException e) {
      throw new AssertionError(e);
    }
  }

  /** Waits for the result. An interrupt has no effect, except that the thread's flag stays set. */
  T join() {
    return read.apply(Poller.submit(request).reply().join().orThrow());
  }

  /** Returns a future that {@code executor} completes. Completing it earlier cancels the call. */
  CompletableFuture<T> start(Executor executor) {
    Poller.Pending pending = Poller.submit(request);
    var future = new CompletableFuture<T>();
    // Overriding `cancel` would miss `orTimeout`.
    future.whenComplete(
        (result, failure) -> {
          if (!pending.reply().isDone()) {
            Native.cancel(pending.id());
          }
        });
    // The application's executor may run a task on the calling thread, so the poller never calls
    // it.
    pending.reply().thenAcceptAsync(reply -> deliver(reply, future, executor), Threads.COMPLETIONS);
    return future;
  }

  private void deliver(Reply reply, CompletableFuture<T> future, Executor executor) {
    T result;
    try {
      result = read.apply(reply.orThrow());
    } catch (RuntimeException e) {
      execute(executor, future, () -> future.completeExceptionally(e));
      return;
    }
    Runnable complete =
        () -> {
          if (!future.complete(result)) {
            discard.accept(result);
          }
        };
    if (!execute(executor, future, complete)) {
      discard.accept(result);
    }
  }

  /** Fails the future and returns false if the executor rejects the task. */
  private static boolean execute(Executor executor, CompletableFuture<?> future, Runnable task) {
    try {
      executor.execute(task);
      return true;
    } catch (RuntimeException e) {
      future.completeExceptionally(e);
      return false;
    }
  }

  private void discardIfSuccessful(Reply reply) {
    if (!reply.failed()) {
      discardReply.accept(reply);
    }
  }
}
