package io.fairlock;

/** No server confirmed a release within 5 s. The key may stay locked until the lease expires. */
public final class ReleaseUnconfirmedException extends FairlockException {
  private static final long serialVersionUID = 1;

  ReleaseUnconfirmedException(Details details) {
    super(details);
  }
}
