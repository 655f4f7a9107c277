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
    call(request("fence.check").add(Bytes.of(key)).add(token));
  }

  /** Like {@link #check(String, long)} for a shared lock: readers do not reject each other. */
  public void checkShared(String key, long token) {
    call(request("fence.check_shared").add(Bytes.of(key)).add(token));
  }

  /** Returns the highest token that is recorded for {@code key}, if any. */
  public OptionalLong highest(String key) {
    Reply reply = call(request("fence.highest").add(Bytes.of(key)));
    return reply.flag() ? OptionalLong.of(reply.number()) : OptionalLong.empty();
  }

  /** Removes the entry for {@code key}, after which any token is accepted. */
  public void forget(String key) {
    call(request("fence.forget").add(Bytes.of(key)));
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
