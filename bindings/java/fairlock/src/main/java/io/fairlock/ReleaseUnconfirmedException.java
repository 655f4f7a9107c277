package io.fairlock;

/** No server confirmed a release within 5 s. The client sends it again once it reaches a server. */
public final class ReleaseUnconfirmedException extends FairlockException {
  private static final long serialVersionUID = 1;

  /** Creates an exception without a key, for example for a mock to throw. */
  public ReleaseUnconfirmedException(String message) {
    super(message, true);
  }

  ReleaseUnconfirmedException(Details details) {
    super(details);
  }
}
