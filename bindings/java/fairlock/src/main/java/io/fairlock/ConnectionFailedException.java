package io.fairlock;

/** No active server was reachable. The message lists the error for each address. */
public final class ConnectionFailedException extends FairlockException {
  private static final long serialVersionUID = 1;

  /** Creates an exception without a key, for example for a mock to throw. */
  public ConnectionFailedException(String message) {
    super(message, true);
  }

  ConnectionFailedException(Details details) {
    super(details);
  }
}
