package io.fairlock;

import io.fairlock.AcquireTracer.Result;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * Reports one acquire to an {@link AcquireTracer}. It catches {@code Throwable}, because one that
 * escaped after a grant would leave the lock without an owner.
 */
final class Trace<T extends @Nullable Object> {
  private final AcquireTracer tracer;
  private final String key;
  private final LockOptions options;
  private final Function<T, Optional<LockHandle>> toLock;
  private final boolean triesOnce;

  /** Cleared by the first call to {@link #end}, because a cancellation can race with the reply. */
  private final AtomicReference<@Nullable Consumer<Result>> consumer = new AtomicReference<>();

  Trace(
      AcquireTracer tracer,
      String key,
      LockOptions options,
      Function<T, Optional<LockHandle>> toLock) {
    this.tracer = tracer;
    this.key = key;
    this.options = options;
    this.toLock = toLock;
    triesOnce = options.deadlineHasPassed();
  }

  void start() {
    try {
      consumer.set(tracer.start(key, options.mode().kind()));
    } catch (Throwable e) {
      ClientLog.logFailure("tracer", e);
    }
  }

  void succeed(T value) {
    Long token = toLock.apply(value).map(LockHandle::token).orElse(null);
    end(new Result(key, token == null ? "not_acquired" : "granted", token, null, null));
  }

  void fail(Throwable error) {
    String named = error instanceof FairlockException e ? e.key().orElse(key) : key;
    if (error instanceof InterruptedException || error instanceof ClientClosedException) {
      end(new Result(named, "cancelled", null, null, null));
    } else if (error instanceof WaitTimeoutException && triesOnce) {
      end(new Result(named, "not_acquired", null, null, null));
    } else if (error instanceof WaitTimeoutException timeout) {
      String holder = timeout.holder().map(HeldLock::name).orElse(null);
      end(new Result(named, "timeout", null, holder, error));
    } else {
      end(new Result(named, "failed", null, null, error));
    }
  }

  /** Does nothing if the trace has ended. */
  void cancel() {
    end(new Result(key, "cancelled", null, null, null));
  }

  private void end(Result result) {
    Consumer<Result> first = consumer.getAndSet(null);
    try {
      if (first != null) {
        first.accept(result);
      }
    } catch (Throwable e) {
      ClientLog.logFailure("tracer", e);
    }
  }
}
