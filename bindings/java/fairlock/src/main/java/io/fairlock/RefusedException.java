package io.fairlock;

/** The server rejected the request without executing it. */
public final class RefusedException extends FairlockException {
  private static final long serialVersionUID = 1;

  private final String code;

  /** Creates an exception without a key, for example for a mock to throw. */
  public RefusedException(String message, String code) {
    this(new Details(message, null, code.equals("busy")), code);
  }

  RefusedException(Details details, String code) {
    super(details);
    this.code = code;
  }

  /** Returns the error code of docs/protocol.md, such as {@code auth} or {@code denied}. */
  public String code() {
    return code;
  }
}
