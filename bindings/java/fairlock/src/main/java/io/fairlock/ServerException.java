package io.fairlock;

/** An embedded {@link Server} could not start, or failed. */
public final class ServerException extends FairlockException {
  private static final long serialVersionUID = 1;

  /** Creates an exception without a key, for example for a mock to throw. */
  public ServerException(String message) {
    super(message);
  }

  ServerException(Details details) {
    super(details);
  }
}
