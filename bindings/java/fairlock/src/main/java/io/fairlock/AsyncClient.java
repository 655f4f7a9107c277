package io.fairlock;

import java.time.Duration;
import java.util.Collection;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * The calls of a {@link FairlockClient} with futures. Daemon threads, which start as needed,
 * complete them, so a dependent stage may block.
 *
 * <pre>{@code
 * CompletableFuture<Receipt> receipt =
 *     client.async().withLock("order:42", lock -> orders.updateAsync(42, lock.token()));
 * }</pre>
 *
 * <p>Completing a returned future yourself, as {@code cancel} and {@code orTimeout} do, cancels its
 * call. An acquire leaves the queue, and a grant in flight is undone. <b>That does not apply to a
 * dependent stage</b>, such as the result of {@code thenApply}: Java does not pass its cancellation
 * on. Reactor and Kotlin coroutines drop a result that arrives together with a timeout. In both
 * cases the lock stays held and renewed until it is garbage collected. Use {@link #withLock(String,
 * Function) withLock}, which always releases it.
 *
 * <p>A null argument, a negative duration, a malformed cursor or a string with an unpaired
 * surrogate throws at once. Other errors fail the future.
 */
public final class AsyncClient {
  private final Calls calls;

  AsyncClient(Calls calls) {
    this.calls = calls;
  }

  /**
   * Locks {@code key}, calls {@code body}, and releases the lock when the stage that it returns has
   * completed. The future then completes like that stage, or else fails with {@link
   * LockLostException} if the lock was lost. See "Scopes" in docs/semantics.md.
   *
   * <p>Cancelling the future cancels the wait. Once {@code body} has started, the lock stays held
   * until its stage completes.
   */
  public <T extends @Nullable Object> CompletableFuture<T> withLock(
      String key, Function<LockHandle, ? extends CompletionStage<T>> body) {
    return withLock(key, LockOptions.defaults(), body);
  }

  /** Like {@link #withLock(String, Function)}, with options. */
  public <T extends @Nullable Object> CompletableFuture<T> withLock(
      String key, LockOptions options, Function<LockHandle, ? extends CompletionStage<T>> body) {
    return scope(calls.lock(Bytes.of(key), options), body);
  }

  /** Like {@link #withLock(String, LockOptions, Function)}, for a set of keys. */
  public <T extends @Nullable Object> CompletableFuture<T> withLockAll(
      Collection<String> keys,
      LockOptions options,
      Function<LockHandle, ? extends CompletionStage<T>> body) {
    return scope(calls.lockAll(Calls.keys(keys), options), body);
  }

  /**
   * See {@link FairlockClient#lock(String)}. <b>A dropped result stays locked</b>, so prefer {@link
   * #withLock(String, Function) withLock}.
   */
  public CompletableFuture<LockHandle> lock(String key) {
    return lock(key, LockOptions.defaults());
  }

  /**
   * See {@link FairlockClient#lock(String, LockOptions)}. <b>A dropped result stays locked</b>, so
   * prefer {@link #withLock(String, Function) withLock}.
   */
  public CompletableFuture<LockHandle> lock(String key, LockOptions options) {
    return calls.lock(Bytes.of(key), options).start();
  }

  /** See {@link FairlockClient#tryLock(String)}. <b>A dropped result stays locked</b>. */
  public CompletableFuture<Optional<LockHandle>> tryLock(String key) {
    return tryLock(key, LockOptions.defaults());
  }

  /**
   * See {@link FairlockClient#tryLock(String, LockOptions)}. <b>A dropped result stays locked</b>.
   */
  public CompletableFuture<Optional<LockHandle>> tryLock(String key, LockOptions options) {
    return calls.tryLock(Bytes.of(key), options).start();
  }

  /**
   * See {@link FairlockClient#lockAll(Collection)}. <b>A dropped result stays locked</b>, so prefer
   * {@link #withLockAll}.
   */
  public CompletableFuture<LockHandle> lockAll(Collection<String> keys) {
    return lockAll(keys, LockOptions.defaults());
  }

  /**
   * See {@link FairlockClient#lockAll(Collection, LockOptions)}. <b>A dropped result stays
   * locked</b>, so prefer {@link #withLockAll}.
   */
  public CompletableFuture<LockHandle> lockAll(Collection<String> keys, LockOptions options) {
    return calls.lockAll(Calls.keys(keys), options).start();
  }

  /** See {@link FairlockClient#tryLockAll(Collection)}. <b>A dropped result stays locked</b>. */
  public CompletableFuture<Optional<LockHandle>> tryLockAll(Collection<String> keys) {
    return tryLockAll(keys, LockOptions.defaults());
  }

  /**
   * See {@link FairlockClient#tryLockAll(Collection, LockOptions)}. <b>A dropped result stays
   * locked</b>.
   */
  public CompletableFuture<Optional<LockHandle>> tryLockAll(
      Collection<String> keys, LockOptions options) {
    return calls.tryLockAll(Calls.keys(keys), options).start();
  }

  /** See {@link FairlockClient#attach(String, long)}. <b>A dropped result stays locked</b>. */
  public CompletableFuture<LockHandle> attach(String key, long token) {
    return attach(key, token, LockOptions.defaults());
  }

  /**
   * See {@link FairlockClient#attach(String, long, LockOptions)}. <b>A dropped result stays
   * locked</b>.
   */
  public CompletableFuture<LockHandle> attach(String key, long token, LockOptions options) {
    return calls.attach(Bytes.of(key), token, options).start();
  }

  /** See {@link FairlockClient#release(String, long)}. */
  public CompletableFuture<Boolean> release(String key, long token) {
    return calls.release(Bytes.of(key), token).start();
  }

  /** See {@link FairlockClient#renew(String, long, Duration)}. */
  public CompletableFuture<Boolean> renew(String key, long token, Duration lease) {
    return calls.renew(Bytes.of(key), token, lease).start();
  }

  /** See {@link FairlockClient#evict(String)}. */
  public CompletableFuture<Boolean> evict(String key) {
    return calls.evict(Bytes.of(key)).start();
  }

  /** See {@link FairlockClient#evict(String, long)}. */
  public CompletableFuture<Boolean> evict(String key, long token) {
    return calls.evict(Bytes.of(key), token).start();
  }

  /** See {@link FairlockClient#forceRelease(String)}. */
  public CompletableFuture<Boolean> forceRelease(String key) {
    return calls.forceRelease(Bytes.of(key)).start();
  }

  /** See {@link FairlockClient#locked(String)}. */
  public CompletableFuture<Boolean> locked(String key) {
    return calls.locked(Bytes.of(key)).start();
  }

  /** See {@link FairlockClient#inspect(String)}. */
  public CompletableFuture<KeyState> inspect(String key) {
    return calls.inspect(Bytes.of(key)).start();
  }

  /** See {@link FairlockClient#holders(String)}. */
  public CompletableFuture<Holders> holders(String key) {
    return holders(key, Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#holders(String, int)}. */
  public CompletableFuture<Holders> holders(String key, int limit) {
    return calls.holders(Bytes.of(key), limit).start();
  }

  /** See {@link FairlockClient#waiters(String)}. */
  public CompletableFuture<Waiters> waiters(String key) {
    return waiters(key, Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#waiters(String, int)}. */
  public CompletableFuture<Waiters> waiters(String key, int limit) {
    return calls.waiters(Bytes.of(key), limit).start();
  }

  /** See {@link FairlockClient#locks(String)}. */
  public CompletableFuture<LockPage> locks(String prefix) {
    return locks(prefix, null, Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#locks(String, String, int)}. */
  public CompletableFuture<LockPage> locks(String prefix, @Nullable String after, int limit) {
    return calls.locks(Bytes.of(prefix), after, limit).start();
  }

  /** See {@link FairlockClient#status()}. */
  public CompletableFuture<Status> status() {
    return calls.status().start();
  }

  /** See {@link FairlockClient#connected()}. */
  public CompletableFuture<@Nullable Void> connected() {
    return calls.connected().start();
  }

  /** See {@link FairlockClient#close()}. */
  public CompletableFuture<@Nullable Void> close() {
    return calls.close().start();
  }

  /** Acquires a lock, runs {@code body} while it is held, and then closes it. */
  private <T extends @Nullable Object> CompletableFuture<T> scope(
      Call<LockHandle> acquire, Function<LockHandle, ? extends CompletionStage<T>> body) {
    Objects.requireNonNull(body);
    CompletableFuture<LockHandle> grant = acquire.start();

    // The caller gets a separate future. If it got a stage of the chain below, cancelling that
    // stage would skip its action. Completing the separate future cancels only the acquire.
    var result = new CompletableFuture<T>();
    result.whenComplete((value, failure) -> grant.cancel(false));

    grant
        .thenCompose(lock -> runAndClose(lock, body, result))
        .whenComplete((value, failure) -> {
          if (failure == null) {
            result.complete(value);
          } else {
            result.completeExceptionally(unwrap(failure));
          }
        });
    return result;
  }

  /**
   * Runs {@code body}, and closes the lock once the body's stage has completed.
   *
   * @param result the caller's future, which is done only if the caller has given up
   * @return the outcome of the body, or the failure to close the lock after a successful body
   */
  private static <T extends @Nullable Object> CompletableFuture<T> runAndClose(
      LockHandle lock,
      Function<LockHandle, ? extends CompletionStage<T>> body,
      CompletableFuture<T> result) {
    // When the caller gives up, its own stages on the future run before the stage that cancels the
    // acquire. A grant can arrive in between. Undo it instead of starting the body.
    if (result.isDone()) {
      lock.discard();
      throw new CancellationException();
    }

    // The lock was checked when its handle was created, but a tracer has run since then, and may
    // have blocked for long enough to lose the lock.
    lock.checkOrDiscard();

    // thenCompose turns an exception that the body throws into a failed stage, so the lock is
    // closed in that case too.
    CompletableFuture<T> work = CompletableFuture.completedFuture(lock).thenCompose(body);
    CompletableFuture<@Nullable Void> closing =
        work.handle((value, failure) -> closeAfter(lock, failure)).thenCompose(Function.identity());
    return closing.thenCompose(closed -> work);
  }

  /** Closes the lock after the body. A failure of the body takes precedence over a lost lock. */
  private static CompletableFuture<@Nullable Void> closeAfter(
      LockHandle lock, @Nullable Throwable bodyFailure) {
    CompletableFuture<@Nullable Void> closing = lock.closeAsync();
    return bodyFailure == null ? closing : closing.exceptionally(lost -> null);
  }

  /** Removes the wrapper that a dependent stage puts around a failure. */
  private static Throwable unwrap(Throwable failure) {
    boolean wrapped = failure instanceof CompletionException && failure.getCause() != null;
    return wrapped ? failure.getCause() : failure;
  }
}
