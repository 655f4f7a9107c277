package io.fairlock;

import java.lang.ref.Reference;
import java.util.OptionalLong;

/**
 * Tracks the highest fencing token per key for an in-memory resource. A persistent resource must
 * store the token with its data instead. See "Fencing tokens" in docs/semantics.md.
 *
 * <p>A read-modify-write needs two checks: one before the read, and one that is atomic with the
 * write.
 *
 * <pre>{@code
 * fence.check(lock.key(), lock.token());
 * long updated = addInterest(balance);
 * synchronized (this) {
 *   fence.check(lock.key(), lock.token());
 *   balance = updated;
 * }
 * }</pre>
 */
public final class Fence {
  private final long number;

  /** Creates a fence that has seen no token. */
  public Fence() {
    NativeLibrary.load();
    number = new Request("fence.new").call().number();
    Threads.CLEANER.register(this, request("fence.free")::call);
  }

  /**
   * Records {@code token} as the highest token of {@code key}.
   *
   * @throws StaleTokenException if a higher token is already recorded
   */
  public void check(String key, long token) {
    check(Bytes.of(key), token);
  }

  /** Like {@link #check(String, long)}, for a binary key. */
  public void check(Bytes key, long token) {
    call(request("fence.check").add(key).add(token));
  }

  /** Like {@link #check(String, long)} for a shared lock: readers do not reject each other. */
  public void checkShared(String key, long token) {
    checkShared(Bytes.of(key), token);
  }

  /** Like {@link #checkShared(String, long)}, for a binary key. */
  public void checkShared(Bytes key, long token) {
    call(request("fence.check_shared").add(key).add(token));
  }

  /** Returns the highest token that is recorded for {@code key}, if any. */
  public OptionalLong highest(String key) {
    return highest(Bytes.of(key));
  }

  /** Like {@link #highest(String)}, for a binary key. */
  public OptionalLong highest(Bytes key) {
    Reply reply = call(request("fence.highest").add(key));
    return reply.flag() ? OptionalLong.of(reply.number()) : OptionalLong.empty();
  }

  /** Removes the entry for {@code key}, after which any token is accepted. */
  public void forget(String key) {
    forget(Bytes.of(key));
  }

  /** Like {@link #forget(String)}, for a binary key. */
  public void forget(Bytes key) {
    call(request("fence.forget").add(key));
  }

  private Request request(String operation) {
    return new Request(operation).add(number);
  }

  private Reply call(Request request) {
    try {
      return request.call();
    } finally {
      Reference.reachabilityFence(this);
    }
  }
}
