package io.fairlock;

/** The server rejected the request without executing it. */
public final class RefusedException extends FairlockException {
  private static final long serialVersionUID = 1;

  private final String code;

  RefusedException(Details details, String code) {
    super(details);
    this.code = code;
  }

  /** Returns the error code of docs/protocol.md, such as {@code auth} or {@code denied}. */
  public String code() {
    return code;
  }
}
