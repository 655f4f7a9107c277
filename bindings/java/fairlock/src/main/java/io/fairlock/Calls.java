package io.fairlock;

import java.lang.ref.Cleaner;
import java.lang.ref.Reference;
import java.time.Duration;
import java.util.Collection;
import java.util.Optional;
import java.util.concurrent.Executor;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/** Creates the calls of one client, which its blocking and asynchronous forms share. */
final class Calls {
  /** The default size of a listing, as in the other languages. */
  static final int DEFAULT_ROWS = 1000;

  final ClientLog log;
  final Executor executor;
  private final long number;
  private final Cleaner.Cleanable cleanable;

  Calls(long number, ClientLog log, Executor executor) {
    this.number = number;
    this.log = log;
    this.executor = executor;
    cleanable = Threads.CLEANER.register(this, new Request("client.free").add(number)::call);
  }

  /** Whether a grant is the lock of a scope, which closing the client leaves alone. */
  enum Scope {
    ENTER,
    NONE
  }

  static Bytes[] keys(Collection<String> keys) {
    return keys.stream().map(Bytes::of).toArray(Bytes[]::new);
  }

  Call<LockHandle> acquire(Bytes key, LockOptions options, Scope scope) {
    return grant(request("client.acquire").add(key), options, scope);
  }

  Call<Optional<LockHandle>> tryAcquire(Bytes key, LockOptions options, Scope scope) {
    return optionalGrant(request("client.try_acquire").add(key), options, scope);
  }

  Call<LockHandle> acquireAll(Bytes[] keys, LockOptions options, Scope scope) {
    return grant(request("client.acquire_all").add(keys), options, scope);
  }

  Call<Optional<LockHandle>> tryAcquireAll(Bytes[] keys, LockOptions options) {
    return optionalGrant(request("client.try_acquire_all").add(keys), options, Scope.NONE);
  }

  Call<LockHandle> attach(Bytes key, long token, LockOptions options) {
    return grant(request("client.attach").add(key).add(token), options, Scope.ENTER);
  }

  Call<LockHandle> campaign(Bytes key, Bytes value, LockOptions options) {
    return grant(request("client.campaign").add(key).add(value), options, Scope.ENTER);
  }

  Call<Optional<Leader>> leader(Bytes key) {
    return call(request("client.leader").add(key), Calls::readLeader);
  }

  Call<Optional<Leader>> leaderChanged(Bytes key, Optional<Leader> known) {
    Request request = request("client.leader_changed").add(key).add(known.isPresent());
    known.ifPresent(leader -> request.add(leader.token()));
    return call(request, Calls::readLeader);
  }

  Call<Boolean> locked(Bytes key) {
    return call(request("client.locked").add(key), Reply::flag);
  }

  Call<Boolean> forceRelease(Bytes key) {
    return call(request("client.force_release").add(key), Reply::flag);
  }

  Call<Boolean> release(Bytes key, long token) {
    return call(request("client.release").add(key).add(token), Reply::flag);
  }

  Call<Boolean> renew(Bytes key, long token, Duration lease) {
    long nanos = Request.nanos("lease", lease);
    return call(request("client.renew").add(key).add(token).add(nanos), Reply::flag);
  }

  Call<KeyState> inspect(Bytes key) {
    return call(request("client.inspect").add(key), KeyState::read);
  }

  Call<Holders> holders(Bytes key, int limit) {
    return call(request("client.holders").add(key).add(limit), Holders::read);
  }

  Call<Waiters> waiters(Bytes key, int limit) {
    return call(request("client.waiters").add(key).add(limit), Waiters::read);
  }

  Call<LockPage> locks(Bytes prefix, @Nullable Bytes after, int limit) {
    Request request = request("client.locks").add(prefix).add(after != null);
    if (after != null) {
      request.add(after);
    }
    return call(request.add(limit), LockPage::read);
  }

  Call<Status> status() {
    return call(request("client.status"), Status::read);
  }

  Call<@Nullable Void> connected() {
    return call(request("client.connected"), reply -> null);
  }

  Call<@Nullable Void> close() {
    return call(
        request("client.close"),
        reply -> {
          cleanable.clean();
          return null;
        });
  }

  private Request request(String operation) {
    return new Request(operation).add(number);
  }

  /** The call refers to this object, so that the cleaner cannot free the client before it ends. */
  private <T extends @Nullable Object> Call<T> call(Request request, Function<Reply, T> read) {
    return new Call<>(
        request,
        reply -> {
          Reference.reachabilityFence(this);
          return read.apply(reply);
        });
  }

  private Call<LockHandle> grant(Request request, LockOptions options, Scope scope) {
    return new Call<>(
        options.addTo(request.add(log.logsLocks())),
        reply -> readGrant(reply, options, scope).orElseThrow(),
        LockHandle::discardGrant,
        LockHandle::discard);
  }

  private Call<Optional<LockHandle>> optionalGrant(
      Request request, LockOptions options, Scope scope) {
    return new Call<>(
        options.addTo(request.add(log.logsLocks())),
        reply -> readGrant(reply, options, scope),
        LockHandle::discardGrant,
        lock -> lock.ifPresent(LockHandle::discard));
  }

  private Optional<LockHandle> readGrant(Reply reply, LockOptions options, Scope scope) {
    if (!reply.flag()) {
      return Optional.empty();
    }
    var lock = new LockHandle(this, reply);
    if (scope == Scope.ENTER) {
      lock.enterScope();
    }
    options.lossListener().ifPresent(lock::onLost);
    return Optional.of(lock);
  }

  private static Optional<Leader> readLeader(Reply reply) {
    return Optional.ofNullable(reply.optional(Leader::read));
  }
}
