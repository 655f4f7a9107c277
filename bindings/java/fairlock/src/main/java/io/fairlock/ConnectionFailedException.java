package io.fairlock;

/** No active server was reachable. The message lists the error for each address. */
public final class ConnectionFailedException extends FairlockException {
  private static final long serialVersionUID = 1;

  ConnectionFailedException(Details details) {
    super(details);
  }
}
