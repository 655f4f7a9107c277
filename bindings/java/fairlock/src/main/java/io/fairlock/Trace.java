package io.fairlock;

import io.fairlock.AcquireTracer.Result;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * Reports one acquire to an {@link AcquireTracer}. Anything that the tracer throws, even an {@link
 * Error}, is caught and logged. If it escaped after a grant, the lock would stay held without an
 * owner.
 */
final class Trace<T extends @Nullable Object> {
  private final AcquireTracer tracer;
  private final String key;
  private final LockOptions options;

  /** Extracts the lock from the call's result. A failed try has none. */
  private final Function<T, Optional<LockHandle>> toLock;

  /** Whether the deadline had passed before the call, so that a timeout is only a failed try. */
  private final boolean triesOnce;

  /**
   * The tracer's callback for the end of the acquire. A cancellation can race with the reply, so
   * {@link #end} takes the callback out, and only its first call reports a result.
   */
  private final AtomicReference<@Nullable Consumer<Result>> onEnd = new AtomicReference<>();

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
      onEnd.set(tracer.start(key, options.grantMode().mode()));
    } catch (Throwable e) {
      ClientLog.logFailure("tracer", e);
    }
  }

  void succeed(T value) {
    Long token = toLock.apply(value).map(LockHandle::token).orElse(null);
    String outcome = token == null ? "not_acquired" : "granted";
    end(new Result(key, outcome, token, null, null));
  }

  void fail(Throwable error) {
    // The exception can name another key of a set.
    String failedKey = error instanceof FairlockException e ? e.key().orElse(key) : key;
    if (error instanceof InterruptedException || error instanceof ClientClosedException) {
      end(new Result(failedKey, "cancelled", null, null, null));
    } else if (error instanceof WaitTimeoutException && triesOnce) {
      end(new Result(failedKey, "not_acquired", null, null, null));
    } else if (error instanceof WaitTimeoutException timeout) {
      String holder = timeout.holder().map(HeldLock::name).orElse(null);
      end(new Result(failedKey, "timeout", null, holder, error));
    } else {
      end(new Result(failedKey, "failed", null, null, error));
    }
  }

  /** Ends the trace as cancelled, unless it has already ended. */
  void cancel() {
    end(new Result(key, "cancelled", null, null, null));
  }

  private void end(Result result) {
    Consumer<Result> callback = onEnd.getAndSet(null);
    if (callback == null) {
      return;
    }

    try {
      callback.accept(result);
    } catch (Throwable e) {
      ClientLog.logFailure("tracer", e);
    }
  }
}
