package io.fairlock;

import java.lang.ref.Cleaner;
import java.lang.ref.Reference;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * An acquired lock, permit, lock set or leadership. Any thread may use and release it.
 *
 * <pre>{@code
 * try (LockHandle lock = client.lock("order:42")) {
 *   orders.update(42, lock.token());
 * }
 * }</pre>
 *
 * <p>It is held until it is released or lost. Neither closing the client nor the exit of the JVM
 * releases it: see "Clients" in docs/semantics.md. Nor does garbage collection, which logs a
 * warning, and stops renewing the lock unless renewal was requested explicitly.
 *
 * <p>After a forced release, lost server state or split brain, another client may hold the lock
 * before you are notified. Protect the resource with the fencing {@link #token}, or a database with
 * a {@link FencedTransaction} or {@link #fenceSql}. See "Leases" in docs/semantics.md.
 *
 * <p>Only {@link #waitLost} responds to an interrupt. The other methods complete, and leave the
 * thread's interrupt flag set. The asynchronous methods behave like those of {@link AsyncClient}.
 */
public final class LockHandle implements AutoCloseable {
  /** Identifies the lock in requests to the native library. */
  private final long number;

  /** One grant for each key, sorted by the keys' bytes. */
  private final List<Grant> grants;

  /** Frees the native lock after a confirmed release, a discard or garbage collection. */
  private final Cleaner.Cleanable cleanable;

  /**
   * The URLs of the databases in which a {@link FencedTransaction} has claimed this lock's keys, by
   * the data source or connection that it used. Access is synchronized on the map.
   */
  private final Map<Object, Set<String>> claims = new WeakHashMap<>();

  private volatile boolean rejectedByFence;

  private record Grant(String key, long token) {
    static Grant read(Value record) {
      return new Grant(record.field("key").text(), record.field("token").number());
    }
  }

  LockHandle(Calls calls, Value granted) {
    number = granted.field("lock").number();
    grants = granted.field("grants").list(Grant::read);
    cleanable = Threads.cleaner().register(this, cleanupAction(number, calls));
  }

  /** Returns the key, without the client's namespace. For a set, this is the first key. */
  public String key() {
    return grants.get(0).key;
  }

  /** Returns all keys that the lock covers, sorted by their bytes. */
  public List<String> keys() {
    return grants.stream().map(Grant::key).toList();
  }

  /**
   * Returns the fencing token of {@link #key}, to pass to the protected resource. See "Fencing
   * tokens" in docs/semantics.md.
   */
  public long token() {
    return grants.get(0).token;
  }

  /**
   * Returns the fencing token of one key of a set.
   *
   * @throws IllegalArgumentException if the lock does not cover {@code key}
   */
  public long tokenFor(String key) {
    for (Grant grant : grants) {
      if (grant.key.equals(key)) {
        return grant.token;
      }
    }
    throw new IllegalArgumentException("the lock does not cover key \"" + key + "\"");
  }

  /**
   * Returns the SQL that fences this grant's transactions, even after a loss. This does not contact
   * the server.
   *
   * @param dialect {@code postgresql}, {@code mysql}, {@code mariadb} or {@code sqlite}
   * @throws IllegalArgumentException if the dialect is unknown, or the lock is shared, a permit,
   *     released or detached
   */
  public FenceSql fenceSql(String dialect) {
    return FenceSql.read(fenceStatements(dialect));
  }

  /** Returns whether the lock is held, without contacting the server. */
  public boolean isHeld() {
    return call(request("lock.is_held")).flag();
  }

  /** Returns a lower bound on the time until the lease expires, or zero if the lock is not held. */
  public Duration remaining() {
    return call(request("lock.remaining")).duration();
  }

  /**
   * Throws unless the lock is held. This does not contact the server.
   *
   * @throws LockLostException if the lock was lost
   * @throws IllegalStateException if it was released or detached
   */
  public void check() {
    call(request("lock.check"));
  }

  /**
   * Renews the lease for its full length, retrying until that is confirmed or the lock is lost.
   *
   * @throws LockLostException if the lock was lost
   * @throws IllegalStateException if it was released or detached
   */
  public void renew() {
    renewCall(null).join();
  }

  /**
   * Like {@link #renew()}, so that the lock expires no earlier than {@code lease} from now. It
   * extends the lock once: later renewals still use the lease of the acquire.
   */
  public void renew(Duration lease) {
    renewCall(Objects.requireNonNull(lease)).join();
  }

  /** The asynchronous form of {@link #renew()}. A cancelled renewal may still take effect. */
  public CompletableFuture<@Nullable Void> renewAsync() {
    return renewCall(null).start();
  }

  /** The asynchronous form of {@link #renew(Duration)}. */
  public CompletableFuture<@Nullable Void> renewAsync(Duration lease) {
    return renewCall(Objects.requireNonNull(lease)).start();
  }

  /**
   * Releases the lock, and returns false if it had been lost. Releasing again returns the same
   * result.
   *
   * @throws ReleaseUnconfirmedException if no server confirms the release within 5 s
   */
  public boolean release() {
    return releaseCall().join();
  }

  /** The asynchronous form of {@link #release}. Cancelling the future does not stop the release. */
  public CompletableFuture<Boolean> releaseAsync() {
    return releaseCall().start();
  }

  /**
   * Ends a critical section: releases the lock, and throws if it was not held throughout. A release
   * that is not confirmed is only logged. This does nothing after {@link #release} or {@link
   * #detach}. See "Scopes" in docs/semantics.md.
   *
   * @throws LockLostException if the lock was lost
   */
  @Override
  public void close() {
    closeCall().join();
  }

  /** The asynchronous form of {@link #close}. Cancelling the future does not stop the release. */
  public CompletableFuture<@Nullable Void> closeAsync() {
    return closeCall().start();
  }

  /**
   * Stops renewing the lock and returns its token for {@link FairlockClient#attach(String, long)}.
   * The key stays locked until the lease expires. See "Detach and attach" in docs/semantics.md.
   */
  public long detach() {
    call(request("lock.detach"));
    return token();
  }

  /**
   * Waits until the lock is no longer held. Returns the reason of a loss, or nothing after a
   * release or detach.
   *
   * @throws InterruptedException if the thread is interrupted, which does not affect the lock
   */
  public Optional<LostReason> waitLost() throws InterruptedException {
    return waitLostCall().await();
  }

  /** The asynchronous form of {@link #waitLost}. */
  public CompletableFuture<Optional<LostReason>> waitLostAsync() {
    return waitLostCall().start();
  }

  @Override
  public String toString() {
    return "LockHandle[key=" + key() + ", token=" + token() + "]";
  }

  /**
   * Returns the fields of a {@link FenceSql}, and the statements {@code mark} and {@code verify},
   * which only {@link FencedTransaction} runs.
   */
  Value fenceStatements(String dialect) {
    return call(request("lock.fence_sql").add("dialect", dialect));
  }

  /**
   * Returns an explanation for the error of a fence's statement, or null if there is none.
   *
   * @param error the SQLSTATE and the message of the database
   * @throws StaleTokenException if the error means that the token is stale; a held lock is then
   *     lost as {@link LostReason#TAKEN}
   */
  @Nullable String explainFenceError(String dialect, String error) {
    Request request =
        request("lock.explain_fence_error").add("dialect", dialect).add("error", error);
    try {
      return call(request).optional(Value::text);
    } catch (StaleTokenException e) {
      rejectedByFence = true;
      throw e;
    }
  }

  /** Returns whether a fenced transaction of this lock has found its token stale. */
  boolean wasRejectedByFence() {
    return rejectedByFence;
  }

  /**
   * Returns the entry of {@link #claims} for a data source or connection. The set is thread-safe,
   * and the caller adds to it.
   */
  Set<String> claimedUrls(Object source) {
    synchronized (claims) {
      return claims.computeIfAbsent(source, unused -> ConcurrentHashMap.newKeySet());
    }
  }

  /**
   * Checks a lock that is about to be passed to the application. If the lock is not held, this
   * discards it and throws like {@link #check}, because the application will never close it.
   */
  void checkOrDiscard() {
    try {
      check();
    } catch (RuntimeException e) {
      discard();
      throw e;
    }
  }

  /**
   * Calls {@code listener} after a loss. The pending request does not refer to this handle, so a
   * handle that the application has dropped can still be garbage collected.
   */
  void onLost(Consumer<LostReason> listener) {
    Consumer<LostReason> dispatch = reason -> Threads.LOSSES.execute(() -> listener.accept(reason));
    Poller.Pending pending = Poller.submit(request("lock.wait_lost"));
    pending.reply().thenAccept(reply -> readLoss(reply.orThrow()).ifPresent(dispatch));
  }

  /** Undoes the acquire or attach of a lock that the application never received. */
  void discard() {
    call(request("lock.discard"));
    cleanable.clean();
  }

  /** Like {@link #discard}, for the result of an acquire that has not become a handle. */
  static void discardGrant(Value result) {
    Long number = result.optional(granted -> granted.field("lock").number());
    if (number != null) {
      new Request("lock.discard").add("lock", number).call();
    }
  }

  private Call<@Nullable Void> renewCall(@Nullable Duration lease) {
    Request request = request("lock.renew");
    if (lease != null) {
      request.add("lease", Request.nanos("lease", lease));
    }

    return new Call<>(
        request,
        result -> {
          // Keep the cleaner from freeing the lock while the renewal is in flight.
          Reference.reachabilityFence(this);
          return null;
        });
  }

  private Call<Boolean> releaseCall() {
    return new Call<>(request("lock.release"), this::completeRelease);
  }

  private Call<@Nullable Void> closeCall() {
    return new Call<>(
        request("lock.finish"),
        result -> {
          completeRelease(result);
          return null;
        });
  }

  private Call<Optional<LostReason>> waitLostCall() {
    return new Call<>(
        request("lock.wait_lost"),
        result -> {
          // This wait may be a leader's only use of its handle. Keep the handle reachable until the
          // wait ends, or the cleaner would free the lock.
          Reference.reachabilityFence(this);
          return readLoss(result);
        });
  }

  /**
   * Handles the result of a release, and returns whether the lock was held until then. If the
   * release has freed the native lock, this runs the cleanup now, so that the client no longer
   * counts the lock.
   */
  private boolean completeRelease(Value result) {
    if (result.field("freed").flag()) {
      cleanable.clean();
    }
    Reference.reachabilityFence(this);
    return result.field("wasHeld").flag();
  }

  private static Optional<LostReason> readLoss(Value result) {
    return Optional.ofNullable(result.optional(reason -> reason.constant(LostReason.class)));
  }

  private Request request(String operation) {
    return new Request(operation).add("lock", number);
  }

  /** Runs a request that does not block. The cleaner cannot free the lock in the meantime. */
  private Value call(Request request) {
    try {
      return request.call();
    } finally {
      Reference.reachabilityFence(this);
    }
  }

  /**
   * Returns the action that frees the native lock, and logs a warning if the lock is still held.
   * This method is static, because an action that referred to the handle would keep it from being
   * collected.
   */
  private static Runnable cleanupAction(long number, Calls calls) {
    return () -> {
      Value result = new Request("lock.free").add("lock", number).call();
      LogRecord warning = result.optional(LogRecord::read);
      if (warning != null) {
        calls.log.publishLater(warning);
      }
      calls.onLockFreed();
    };
  }
}
