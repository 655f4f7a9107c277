package io.fairlock;

import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * Observes each call that locks or tries to lock a key, a permit or a set, for example to create a
 * span. Campaigns, attaching and re-entering a lock are not traced. See docs/tracing.md.
 *
 * <pre>{@code
 * builder.tracer((key, mode) -> {
 *   Span span = tracer.spanBuilder("fairlock.acquire").startSpan();
 *   return result -> span.setAttribute("fairlock.outcome", result.outcome()).end();
 * });
 * }</pre>
 *
 * <p>The tracer and its consumer delay the call. Anything that they throw is logged, and does not
 * affect the call.
 */
@FunctionalInterface
public interface AcquireTracer {
  /**
   * Runs on the caller's thread when a call starts, also if the call returns a future.
   *
   * @param key the key without the client's namespace, or the bytewise smallest key of a set
   * @return a consumer that is called once when the wait ends for any reason, before the caller
   *     receives the lock. For a future, it runs on the thread that completes or cancels it.
   */
  Consumer<Result> start(String key, Mode mode);

  /**
   * The end of a call.
   *
   * @param key the key that was passed to {@link #start}, unless the call's exception names another
   *     key of the set
   * @param outcome as in a {@link LogRecord}: {@code granted}; {@code not_acquired} if a try or a
   *     call with a past deadline found the key held; {@code timeout}; {@code cancelled} after an
   *     interrupt, an early completion of the future, or closing the client; or {@code failed}
   * @param token the fencing token of {@code key}, for {@code granted}
   * @param holder the name of the holder's client, for a {@code timeout} that reports it
   * @param error the exception, for {@code timeout} and {@code failed}
   */
  record Result(
      String key,
      String outcome,
      @Nullable Long token,
      @Nullable String holder,
      @Nullable Throwable error) {}
}
