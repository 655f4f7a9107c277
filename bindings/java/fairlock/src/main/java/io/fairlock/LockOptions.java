package io.fairlock;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.TreeMap;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * The immutable options of an acquire. Setting an option returns a modified copy.
 *
 * <pre>{@code
 * var options = LockOptions.defaults().maxWait(Duration.ofSeconds(5));
 * }</pre>
 *
 * <p>A negative duration throws {@link IllegalArgumentException} at once. Other values that are out
 * of range, or do not apply to a call, make that call fail with the same exception.
 */
public final class LockOptions {
  private enum Option {
    KEEP_ALIVE("keepAlive"),
    LEASE("lease"),
    LIMIT("limit"),
    MAX_HOLD("maxHold"),
    MAX_WAIT("maxWait"),
    MIN_HOLD("minHold"),
    RELEASE_AFTER_DISCONNECT("releaseAfterDisconnect"),
    SHARED("shared"),
    VALUE("value"),
    WEIGHT("weight");

    /** The name in messages, and in requests to the native library. */
    final String label;

    Option(String label) {
      this.label = label;
    }
  }

  /** The options that determine the mode of a grant, including the limit and weight of a permit. */
  record GrantMode(boolean shared, @Nullable Long limit, long weight) {
    Mode mode() {
      if (limit != null) {
        return Mode.PERMIT;
      }
      return shared ? Mode.SHARED : Mode.EXCLUSIVE;
    }
  }

  /** The lease that the native library requests if none is set. */
  private static final Duration DEFAULT_LEASE = Duration.ofSeconds(30);

  private static final LockOptions DEFAULTS = new LockOptions(Map.of(), null, null);

  static final GrantMode EXCLUSIVE = DEFAULTS.grantMode();
  static final GrantMode SHARED = DEFAULTS.shared().grantMode();

  /** The options that are set. Each is a duration, a {@code Long}, a flag or {@link Bytes}. */
  private final Map<Option, Object> values;

  /** A value of {@link System#nanoTime}. */
  private final @Nullable Long deadline;

  private final @Nullable Consumer<LostReason> onLost;

  private LockOptions(
      Map<Option, Object> values, @Nullable Long deadline, @Nullable Consumer<LostReason> onLost) {
    this.values = values;
    this.deadline = deadline;
    this.onLost = onLost;
  }

  /** Returns the options of an exclusive lock that waits without limit and is renewed. */
  public static LockOptions defaults() {
    return DEFAULTS;
  }

  /**
   * Sets how long to wait for the lock, including reconnects and retries. It cannot be combined
   * with a {@link #deadlineNanoTime}. <b>Zero, the default, waits without limit</b>, as in {@link
   * Object#wait(long)}.
   */
  public LockOptions maxWait(Duration maxWait) {
    return withDuration(Option.MAX_WAIT, maxWait);
  }

  /**
   * Sets when to stop waiting, as a value of {@link System#nanoTime}, in place of {@link #maxWait}.
   * If it has passed, the call makes one attempt. It can be at most a year ahead.
   */
  public LockOptions deadlineNanoTime(long nanoTime) {
    return new LockOptions(values, nanoTime, onLost);
  }

  /**
   * Sets how long the lock lasts, from 1 ms to the server's {@code max_lease}. <b>Setting a lease
   * turns automatic renewal off</b>, unless {@link #keepAlive} is set. By default, the lease is 30
   * s and is renewed. See "Leases" in docs/semantics.md.
   */
  public LockOptions lease(Duration lease) {
    return withDuration(Option.LEASE, lease);
  }

  /**
   * Turns renewal on or off, whether or not a lease is set. A native thread renews the lock every
   * third of its lease, even during a garbage collection. The lease must be at least 1 s.
   */
  public LockOptions keepAlive(boolean keepAlive) {
    return with(Option.KEEP_ALIVE, keepAlive);
  }

  /**
   * Keeps the key locked for at least this long after the grant, even if the lock is released or
   * expires sooner. Releasing does not wait. The default is zero.
   */
  public LockOptions minHold(Duration minHold) {
    return withDuration(Option.MIN_HOLD, minHold);
  }

  /**
   * Stops renewing this long after the grant, so that a hung thread or JVM loses the lock. With a
   * {@link #lease}, this requires {@link #keepAlive}. By default there is no limit.
   */
  public LockOptions maxHold(Duration maxHold) {
    return withDuration(Option.MAX_HOLD, maxHold);
  }

  /**
   * Lets the server end the grant once this client has been disconnected for {@code delay}, so that
   * a killed process does not block its key for a whole lease. Choose more than a failover takes.
   * It is off by default. See "Disconnected holders" in docs/semantics.md.
   */
  public LockOptions releaseAfterDisconnect(Duration delay) {
    return withDuration(Option.RELEASE_AFTER_DISCONNECT, delay);
  }

  /**
   * Requests a shared (read) lock, which can be held together with other shared locks. A reader
   * never overtakes a waiting writer, and a shared lock cannot be upgraded.
   */
  public LockOptions shared() {
    return with(Option.SHARED, true);
  }

  /**
   * Requests a permit of a semaphore that has {@code limit} permits. The limit must be at least 1.
   * See "Shared locks and semaphores" in docs/semantics.md.
   */
  public LockOptions limit(int limit) {
    return with(Option.LIMIT, (long) limit);
  }

  /** Takes {@code weight} permits in one grant, from 1, the default, to the {@link #limit}. */
  public LockOptions weight(int weight) {
    return with(Option.WEIGHT, (long) weight);
  }

  /**
   * Publishes up to 512 bytes of UTF-8 with the grant, such as its owner or a note. {@link
   * FairlockClient#inspect} and the listings show it. A campaign's own value replaces it.
   */
  public LockOptions value(String value) {
    return with(Option.VALUE, Bytes.of(value));
  }

  /**
   * Calls {@code listener} once if the lock is lost. All loss listeners run on one thread, so a
   * listener that blocks delays the other loss listeners, but nothing else. An exception goes to
   * that thread's uncaught exception handler.
   */
  public LockOptions onLost(Consumer<LostReason> listener) {
    return new LockOptions(values, deadline, Objects.requireNonNull(listener));
  }

  /** Options are equal if they set the same values and an equal listener. */
  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof LockOptions options
        && values.equals(options.values)
        && Objects.equals(deadline, options.deadline)
        && Objects.equals(onLost, options.onLost);
  }

  @Override
  public int hashCode() {
    return Objects.hash(values, deadline, onLost);
  }

  /** Lists the options that are set. */
  @Override
  public String toString() {
    var byName = new TreeMap<String, Object>();
    values.forEach((option, value) -> byName.put(option.label, value));
    if (deadline != null) {
      byName.put("deadlineNanoTime", deadline);
    }
    if (onLost != null) {
      byName.put("onLost", onLost);
    }
    return "LockOptions" + byName;
  }

  /**
   * Returns whether the lock can expire in normal operation, because it is not renewed, or is
   * renewed only until its {@link #maxHold}.
   */
  boolean mayExpire() {
    boolean renewedByDefault = !values.containsKey(Option.LEASE);
    boolean renewed = (Boolean) values.getOrDefault(Option.KEEP_ALIVE, renewedByDefault);
    return !renewed || values.containsKey(Option.MAX_HOLD);
  }

  Duration leaseOrDefault() {
    return (Duration) values.getOrDefault(Option.LEASE, DEFAULT_LEASE);
  }

  Optional<Consumer<LostReason>> lossListener() {
    return Optional.ofNullable(onLost);
  }

  boolean limitsWait() {
    return deadline != null || values.containsKey(Option.MAX_WAIT);
  }

  boolean deadlineHasPassed() {
    return deadline != null && deadline - System.nanoTime() <= 0;
  }

  GrantMode grantMode() {
    boolean shared = values.containsKey(Option.SHARED);
    Long limit = (Long) values.get(Option.LIMIT);
    long weight = (Long) values.getOrDefault(Option.WEIGHT, 1L);
    return new GrantMode(shared, limit, weight);
  }

  /** Returns the options by their names in a request. A deadline becomes the time that is left. */
  Map<String, Object> toFields() {
    var fields = new HashMap<String, Object>();
    values.forEach((option, value) -> fields.put(option.label, value));
    if (deadline != null) {
      fields.put("deadline", Math.max(0, deadline - System.nanoTime()));
    }
    return fields;
  }

  private LockOptions withDuration(Option option, Duration duration) {
    // The conversion rejects a negative duration, and caps one that is too long to encode.
    return with(option, Duration.ofNanos(Request.nanos(option.label, duration)));
  }

  private LockOptions with(Option option, Object value) {
    var copy = new HashMap<>(values);
    copy.put(option, value);
    return new LockOptions(copy, deadline, onLost);
  }
}
