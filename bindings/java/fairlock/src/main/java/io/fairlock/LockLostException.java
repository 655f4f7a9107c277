package io.fairlock;

/**
 * The lock was lost before it was released. See "Leases" in docs/semantics.md.
 *
 * <p>Close or unlock a lost lock too, or its key can stay held until the lease expires.
 */
public final class LockLostException extends FairlockException {
  private static final long serialVersionUID = 1;

  private final LostReason reason;

  /** Creates an exception without a key, for example for a mock to throw. */
  public LockLostException(String message, LostReason reason) {
    this(new Details(message, null, false), reason);
  }

  LockLostException(Details details, LostReason reason) {
    super(details);
    this.reason = reason;
  }

  /** Returns why the lock was lost. */
  public LostReason reason() {
    return reason;
  }
}
