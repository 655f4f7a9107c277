package io.fairlock;

/** A {@link Fence} has already recorded a higher token for the key. */
public final class StaleTokenException extends FairlockException {
  private static final long serialVersionUID = 1;

  StaleTokenException(Details details) {
    super(details);
  }
}
