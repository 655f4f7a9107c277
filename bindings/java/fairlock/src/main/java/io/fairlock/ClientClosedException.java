package io.fairlock;

/** The client is closed. */
public final class ClientClosedException extends FairlockException {
  private static final long serialVersionUID = 1;

  /** Creates an exception without a key, for example for a mock to throw. */
  public ClientClosedException(String message) {
    super(message);
  }

  ClientClosedException(Details details) {
    super(details);
  }
}
