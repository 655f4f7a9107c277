package io.fairlock;

import java.util.Optional;
import java.util.OptionalLong;
import org.jspecify.annotations.Nullable;

/** The lock was not acquired in time. The request has left the queue. */
public final class WaitTimeoutException extends FairlockException {
  private static final long serialVersionUID = 1;

  private final transient @Nullable HeldLock holder;
  private final @Nullable Long position;

  /** Creates an exception without a key, for example for a mock to throw. */
  public WaitTimeoutException(String message) {
    this(new Details(message, null, true), null, null);
  }

  WaitTimeoutException(Details details, @Nullable HeldLock holder, @Nullable Long position) {
    super(details);
    this.holder = holder;
    this.position = position;
  }

  /**
   * Returns the key's holder when the wait ended, chosen as in {@link KeyState}. It is absent if
   * the client may not inspect the key, the key had no holder, or a grant arrived too late.
   */
  public Optional<HeldLock> holder() {
    return Optional.ofNullable(holder);
  }

  /** Returns the request's last position in the queue, starting at 1, if the server reported it. */
  public OptionalLong position() {
    return position == null ? OptionalLong.empty() : OptionalLong.of(position);
  }
}
