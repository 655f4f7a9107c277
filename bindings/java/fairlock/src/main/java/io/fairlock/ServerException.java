package io.fairlock;

/** An embedded {@link Server} could not start, or failed. */
public final class ServerException extends FairlockException {
  private static final long serialVersionUID = 1;

  ServerException(Details details) {
    super(details);
  }
}
