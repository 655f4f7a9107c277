package io.fairlock;

/** The client is closed. */
public final class ClientClosedException extends FairlockException {
  private static final long serialVersionUID = 1;

  ClientClosedException(Details details) {
    super(details);
  }
}
