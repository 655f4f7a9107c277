package io.fairlock;

/** A {@link FencedTransaction} has found a higher token for the key, so the lock is lost. */
public final class StaleTokenException extends FairlockException {
  private static final long serialVersionUID = 1;

  /** Creates an exception without a key, for example for a mock to throw. */
  public StaleTokenException(String message) {
    super(message);
  }

  StaleTokenException(Details details) {
    super(details);
  }
}
