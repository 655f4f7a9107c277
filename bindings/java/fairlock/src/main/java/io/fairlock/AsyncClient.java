package io.fairlock;

import java.time.Duration;
import java.util.Collection;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * The calls of a {@link FairlockClient} with futures, which {@linkplain
 * FairlockClient.Builder#executor its executor} completes.
 *
 * <pre>{@code
 * CompletableFuture<Receipt> receipt =
 *     client.async().withLock("order:42", lock -> orders.updateAsync(42, lock.token()));
 * }</pre>
 *
 * <p>Completing a returned future yourself, as {@code cancel} and {@code orTimeout} do, cancels its
 * call. An acquire leaves the queue, and a grant in flight is undone. <b>That does not apply to a
 * dependent stage</b>, such as the result of {@code thenApply}: Java does not pass its cancellation
 * on. Use {@link #withLock(String, Function) withLock} for a chain of stages.
 *
 * <p>A null argument, a negative duration or a string with an unpaired surrogate throws at once.
 * Other errors fail the future.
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
    return withLock(Bytes.of(key), options, body);
  }

  /** Like {@link #withLock(String, LockOptions, Function)}, for a binary key. */
  public <T extends @Nullable Object> CompletableFuture<T> withLock(
      Bytes key, LockOptions options, Function<LockHandle, ? extends CompletionStage<T>> body) {
    return scope(calls.lock(key, options), body);
  }

  /** Like {@link #withLock(String, LockOptions, Function)}, for a set of keys. */
  public <T extends @Nullable Object> CompletableFuture<T> withLockAll(
      Collection<String> keys,
      LockOptions options,
      Function<LockHandle, ? extends CompletionStage<T>> body) {
    return scope(calls.lockAll(Calls.keys(keys), options), body);
  }

  /** See {@link FairlockClient#lock(String)}. */
  public CompletableFuture<LockHandle> lock(String key) {
    return lock(key, LockOptions.defaults());
  }

  /** See {@link FairlockClient#lock(String, LockOptions)}. */
  public CompletableFuture<LockHandle> lock(String key, LockOptions options) {
    return lock(Bytes.of(key), options);
  }

  /** See {@link FairlockClient#lock(Bytes, LockOptions)}. */
  public CompletableFuture<LockHandle> lock(Bytes key, LockOptions options) {
    return start(calls.lock(key, options));
  }

  /** See {@link FairlockClient#tryLock(String)}. */
  public CompletableFuture<Optional<LockHandle>> tryLock(String key) {
    return tryLock(key, LockOptions.defaults());
  }

  /** See {@link FairlockClient#tryLock(String, LockOptions)}. */
  public CompletableFuture<Optional<LockHandle>> tryLock(String key, LockOptions options) {
    return tryLock(Bytes.of(key), options);
  }

  /** See {@link FairlockClient#tryLock(Bytes, LockOptions)}. */
  public CompletableFuture<Optional<LockHandle>> tryLock(Bytes key, LockOptions options) {
    return start(calls.tryLock(key, options));
  }

  /** See {@link FairlockClient#lockAll(Collection)}. */
  public CompletableFuture<LockHandle> lockAll(Collection<String> keys) {
    return lockAll(keys, LockOptions.defaults());
  }

  /** See {@link FairlockClient#lockAll(Collection, LockOptions)}. */
  public CompletableFuture<LockHandle> lockAll(Collection<String> keys, LockOptions options) {
    return lockAll(Calls.keys(keys), options);
  }

  /** See {@link FairlockClient#lockAll(Bytes[], LockOptions)}. */
  public CompletableFuture<LockHandle> lockAll(Bytes[] keys, LockOptions options) {
    return start(calls.lockAll(keys, options));
  }

  /** See {@link FairlockClient#tryLockAll(Collection)}. */
  public CompletableFuture<Optional<LockHandle>> tryLockAll(Collection<String> keys) {
    return tryLockAll(keys, LockOptions.defaults());
  }

  /** See {@link FairlockClient#tryLockAll(Collection, LockOptions)}. */
  public CompletableFuture<Optional<LockHandle>> tryLockAll(
      Collection<String> keys, LockOptions options) {
    return tryLockAll(Calls.keys(keys), options);
  }

  /** See {@link FairlockClient#tryLockAll(Bytes[], LockOptions)}. */
  public CompletableFuture<Optional<LockHandle>> tryLockAll(Bytes[] keys, LockOptions options) {
    return start(calls.tryLockAll(keys, options));
  }

  /** See {@link FairlockClient#attach(String, long)}. */
  public CompletableFuture<LockHandle> attach(String key, long token) {
    return attach(key, token, LockOptions.defaults());
  }

  /** See {@link FairlockClient#attach(String, long, LockOptions)}. */
  public CompletableFuture<LockHandle> attach(String key, long token, LockOptions options) {
    return attach(Bytes.of(key), token, options);
  }

  /** See {@link FairlockClient#attach(Bytes, long, LockOptions)}. */
  public CompletableFuture<LockHandle> attach(Bytes key, long token, LockOptions options) {
    return start(calls.attach(key, token, options));
  }

  /** See {@link FairlockClient#release(String, long)}. */
  public CompletableFuture<Boolean> release(String key, long token) {
    return release(Bytes.of(key), token);
  }

  /** See {@link FairlockClient#release(Bytes, long)}. */
  public CompletableFuture<Boolean> release(Bytes key, long token) {
    return start(calls.release(key, token));
  }

  /** See {@link FairlockClient#renew(String, long, Duration)}. */
  public CompletableFuture<Boolean> renew(String key, long token, Duration lease) {
    return renew(Bytes.of(key), token, lease);
  }

  /** See {@link FairlockClient#renew(Bytes, long, Duration)}. */
  public CompletableFuture<Boolean> renew(Bytes key, long token, Duration lease) {
    return start(calls.renew(key, token, lease));
  }

  /** See {@link FairlockClient#forceRelease(String)}. */
  public CompletableFuture<Boolean> forceRelease(String key) {
    return forceRelease(Bytes.of(key));
  }

  /** See {@link FairlockClient#forceRelease(Bytes)}. */
  public CompletableFuture<Boolean> forceRelease(Bytes key) {
    return start(calls.forceRelease(key));
  }

  /** See {@link FairlockClient#locked(String)}. */
  public CompletableFuture<Boolean> locked(String key) {
    return locked(Bytes.of(key));
  }

  /** See {@link FairlockClient#locked(Bytes)}. */
  public CompletableFuture<Boolean> locked(Bytes key) {
    return start(calls.locked(key));
  }

  /** See {@link FairlockClient#inspect(String)}. */
  public CompletableFuture<KeyState> inspect(String key) {
    return inspect(Bytes.of(key));
  }

  /** See {@link FairlockClient#inspect(Bytes)}. */
  public CompletableFuture<KeyState> inspect(Bytes key) {
    return start(calls.inspect(key));
  }

  /** See {@link FairlockClient#holders(String)}. */
  public CompletableFuture<Holders> holders(String key) {
    return holders(Bytes.of(key), Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#holders(Bytes, int)}. */
  public CompletableFuture<Holders> holders(Bytes key, int limit) {
    return start(calls.holders(key, limit));
  }

  /** See {@link FairlockClient#waiters(String)}. */
  public CompletableFuture<Waiters> waiters(String key) {
    return waiters(Bytes.of(key), Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#waiters(Bytes, int)}. */
  public CompletableFuture<Waiters> waiters(Bytes key, int limit) {
    return start(calls.waiters(key, limit));
  }

  /** See {@link FairlockClient#locks(String)}. */
  public CompletableFuture<LockPage> locks(String prefix) {
    return locks(Bytes.of(prefix), null, Calls.DEFAULT_ROWS);
  }

  /** See {@link FairlockClient#locks(Bytes, Bytes, int)}. */
  public CompletableFuture<LockPage> locks(Bytes prefix, @Nullable Bytes after, int limit) {
    return start(calls.locks(prefix, after, limit));
  }

  /** See {@link FairlockClient#status()}. */
  public CompletableFuture<Status> status() {
    return start(calls.status());
  }

  /** See {@link FairlockClient#connected()}. */
  public CompletableFuture<@Nullable Void> connected() {
    return start(calls.connected());
  }

  /** See {@link FairlockClient#close()}. */
  public CompletableFuture<@Nullable Void> close() {
    return start(calls.close());
  }

  private <T extends @Nullable Object> CompletableFuture<T> start(Call<T> call) {
    return call.start(calls.executor);
  }

  private <T extends @Nullable Object> CompletableFuture<T> scope(
      Call<LockHandle> acquire, Function<LockHandle, ? extends CompletionStage<T>> body) {
    Objects.requireNonNull(body);
    CompletableFuture<LockHandle> grant = start(acquire);
    // It is separate from the stages below, which would not run if they were cancelled.
    var result = new CompletableFuture<T>();
    result.whenComplete((value, failure) -> grant.cancel(false));
    grant
        .thenCompose(lock -> runAndClose(lock, body, result))
        .whenComplete(
            (value, failure) -> {
              if (failure == null) {
                result.complete(value);
              } else {
                result.completeExceptionally(failure);
              }
            });
    return result;
  }

  private static <T extends @Nullable Object> CompletableFuture<T> runAndClose(
      LockHandle lock,
      Function<LockHandle, ? extends CompletionStage<T>> body,
      CompletableFuture<T> result) {
    // The caller's own stages run before the one that cancels the acquire.
    if (result.isDone()) {
      lock.discard();
      throw new CancellationException();
    }
    // The executor may have been busy since the grant.
    lock.checkOrDiscard();
    CompletableFuture<T> work = CompletableFuture.completedFuture(lock).thenCompose(body);
    // A failure of the body takes precedence over a lost lock.
    return work.handle(
            (value, failure) ->
                failure == null ? lock.closeAsync() : lock.closeAsync().exceptionally(lost -> null))
        .thenCompose(Function.identity())
        .thenCompose(closed -> work);
  }
}
