package io.fairlock;

/** No server confirmed a release within 5 s. The client sends it again once it reaches a server. */
public final class ReleaseUnconfirmedException extends FairlockException {
  private static final long serialVersionUID = 1;

  ReleaseUnconfirmedException(Details details) {
    super(details);
  }
}
