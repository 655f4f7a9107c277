package io.fairlock;

import java.lang.ref.Cleaner;
import java.lang.ref.Reference;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * Owns one native client, and creates a {@link Call} for each of its operations. {@link
 * FairlockClient} and {@link AsyncClient} share this object, and differ in how they run the calls.
 *
 * <p>The native client is freed once it has been closed and all its locks have been freed, or else
 * when this object is garbage collected.
 */
final class Calls {
  /** The default size of a listing, as in the other languages. */
  static final int DEFAULT_ROWS = 1000;

  final ClientLog log;

  /** Identifies the client in requests to the native library. */
  private final long number;

  private final Runnable beforeAcquire;
  private final @Nullable AcquireTracer tracer;
  private final Cleaner.Cleanable cleanable;

  /** The number of this client's locks that have not been freed. */
  private final AtomicInteger liveLocks = new AtomicInteger();

  /** Whether a call of {@link #close} has succeeded. */
  private volatile boolean closeCompleted;

  Calls(long number, ClientLog log, Runnable beforeAcquire, @Nullable AcquireTracer tracer) {
    this.number = number;
    this.log = log;
    this.beforeAcquire = beforeAcquire;
    this.tracer = tracer;

    Request free = request("client.free");
    cleanable = Threads.cleaner().register(this, free::call);
  }

  static Bytes[] keys(Collection<String> keys) {
    return keys.stream().map(Bytes::of).toArray(Bytes[]::new);
  }

  Call<LockHandle> lock(Bytes key, LockOptions options) {
    Request request = request("client.acquire").add("key", key);
    return traced(acquireCall(request, options), options, Optional::of, key);
  }

  Call<Optional<LockHandle>> tryLock(Bytes key, LockOptions options) {
    Request request = request("client.try_acquire").add("key", key);
    return traced(tryAcquireCall(request, options), options, lock -> lock, key);
  }

  Call<LockHandle> lockAll(Bytes[] keys, LockOptions options) {
    Request request = request("client.acquire_all").add("keys", keys);
    return traced(acquireCall(request, options), options, Optional::of, keys);
  }

  Call<Optional<LockHandle>> tryLockAll(Bytes[] keys, LockOptions options) {
    Request request = request("client.try_acquire_all").add("keys", keys);
    return traced(tryAcquireCall(request, options), options, lock -> lock, keys);
  }

  Call<LockHandle> attach(Bytes key, long token, LockOptions options) {
    return acquireCall(request("client.attach").add("key", key).add("token", token), options);
  }

  Call<LockHandle> campaign(Bytes key, Bytes value, LockOptions options) {
    return acquireCall(request("client.campaign").add("key", key).add("value", value), options);
  }

  Call<Optional<Leader>> leader(Bytes key) {
    return call(request("client.leader").add("key", key), Calls::readLeader);
  }

  Call<Optional<Leader>> leaderChanged(Bytes key, Optional<Leader> known) {
    Request request = request("client.leader_changed").add("key", key);
    known.ifPresent(leader -> request.add("known", leader.token()));
    return call(request, Calls::readLeader);
  }

  Call<Boolean> locked(Bytes key) {
    return call(request("client.locked").add("key", key), Value::flag);
  }

  Call<Boolean> evict(Bytes key) {
    return call(request("client.evict").add("key", key), Value::flag);
  }

  Call<Boolean> evict(Bytes key, long token) {
    return call(request("client.evict_token").add("key", key).add("token", token), Value::flag);
  }

  Call<Boolean> forceRelease(Bytes key) {
    return call(request("client.force_release").add("key", key), Value::flag);
  }

  Call<Boolean> release(Bytes key, long token) {
    return call(request("client.release").add("key", key).add("token", token), Value::flag);
  }

  Call<Boolean> renew(Bytes key, long token, Duration lease) {
    long nanos = Request.nanos("lease", lease);
    Request request =
        request("client.renew").add("key", key).add("token", token).add("lease", nanos);
    return call(request, Value::flag);
  }

  Call<KeyState> inspect(Bytes key) {
    return call(request("client.inspect").add("key", key), KeyState::read);
  }

  Call<Holders> holders(Bytes key, int limit) {
    return call(request("client.holders").add("key", key).add("limit", limit), Holders::read);
  }

  Call<Waiters> waiters(Bytes key, int limit) {
    return call(request("client.waiters").add("key", key).add("limit", limit), Waiters::read);
  }

  Call<LockPage> locks(Bytes prefix, @Nullable String after, int limit) {
    Request request = request("client.locks").add("prefix", prefix).add("limit", limit);
    if (after != null) {
      request.add("after", LockPage.parseCursor(after));
    }
    return call(request, LockPage::read);
  }

  Call<Status> status() {
    return call(request("client.status"), Status::read);
  }

  Call<@Nullable Void> connected() {
    return call(request("client.connected"), result -> null);
  }

  Call<@Nullable Void> close() {
    return call(
        request("client.close"),
        result -> {
          closeCompleted = true;
          freeIfFinished();
          return null;
        });
  }

  /** Notes that a {@link LockHandle} has freed its native lock. This may free the client too. */
  void onLockFreed() {
    liveLocks.decrementAndGet();
    freeIfFinished();
  }

  /**
   * Frees the native client if it is closed and has no locks, without waiting for the cleaner.
   *
   * <p>While the cleaner's action is registered, it keeps this library's class loader reachable. A
   * client in a static field of that loader would thus never be collected, and the loader would
   * leak. Running the action here unregisters it.
   */
  private void freeIfFinished() {
    if (closeCompleted && liveLocks.get() == 0) {
      cleanable.clean();
    }
  }

  private Request request(String operation) {
    return new Request(operation).add("client", number);
  }

  /**
   * Creates a call that keeps this object reachable until its result is read, so that the cleaner
   * cannot free the native client while the call is in flight.
   */
  private <T extends @Nullable Object> Call<T> call(Request request, Function<Value, T> read) {
    return new Call<>(
        request,
        result -> {
          Reference.reachabilityFence(this);
          return read.apply(result);
        });
  }

  /** Runs the {@link #beforeAcquire} hook, and creates a call that yields a lock or fails. */
  private Call<LockHandle> acquireCall(Request request, LockOptions options) {
    beforeAcquire.run();
    return new Call<>(
        addOptions(request, options),
        result -> readGrant(result, options).orElseThrow(),
        LockHandle::discardGrant,
        LockHandle::discard);
  }

  /** Like {@link #acquireCall}, for a call whose result is empty if the lock is not available. */
  private Call<Optional<LockHandle>> tryAcquireCall(Request request, LockOptions options) {
    beforeAcquire.run();
    return new Call<>(
        addOptions(request, options),
        result -> readGrant(result, options),
        LockHandle::discardGrant,
        lock -> lock.ifPresent(LockHandle::discard));
  }

  private Request addOptions(Request request, LockOptions options) {
    return request.add("log", log.logsLocks()).add("options", options.toFields());
  }

  /** Adds a trace to an acquire if the client has a tracer. A set is traced by its smallest key. */
  private <T> Call<T> traced(
      Call<T> call, LockOptions options, Function<T, Optional<LockHandle>> toLock, Bytes... keys) {
    if (tracer == null || keys.length == 0) {
      return call;
    }

    Bytes smallest =
        Collections.min(List.of(keys), (a, b) -> Arrays.compareUnsigned(a.array, b.array));
    return call.withTrace(new Trace<>(tracer, smallest.toString(), options, toLock));
  }

  private Optional<LockHandle> readGrant(Value result, LockOptions options) {
    return Optional.ofNullable(result.optional(granted -> newHandle(granted, options)));
  }

  /**
   * Creates the handle of a granted lock, and registers the loss listener of the options.
   *
   * @throws LockLostException if the lock is already lost, in which case it is discarded
   */
  private LockHandle newHandle(Value granted, LockOptions options) {
    liveLocks.incrementAndGet();
    var lock = new LockHandle(this, granted);

    // The lock may have been lost since the poller took the reply.
    lock.checkOrDiscard();
    options.lossListener().ifPresent(lock::onLost);
    return lock;
  }

  private static Optional<Leader> readLeader(Value result) {
    return Optional.ofNullable(result.optional(Leader::read));
  }
}
