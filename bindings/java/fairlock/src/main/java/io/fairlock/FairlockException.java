package io.fairlock;

import java.util.Optional;
import org.jspecify.annotations.Nullable;

/**
 * The base class of this library's exceptions, which is itself thrown if the native library cannot
 * be loaded. Invalid arguments throw {@link IllegalArgumentException} instead.
 */
public class FairlockException extends RuntimeException {
  private static final long serialVersionUID = 1;

  private final @Nullable String key;
  private final boolean retryable;

  record Details(String message, @Nullable String key, boolean retryable) {}

  /** Creates an exception that is not retryable. */
  public FairlockException(String message) {
    this(message, false);
  }

  FairlockException(String message, boolean retryable) {
    this(new Details(message, null, retryable));
  }

  FairlockException(Details details) {
    super(details.message);
    key = details.key;
    retryable = details.retryable;
  }

  /** Returns whether the same call may succeed later. */
  public boolean isRetryable() {
    return retryable;
  }

  /** Returns the key of the failed operation, without the client's namespace, if it has one. */
  public Optional<String> key() {
    return Optional.ofNullable(key);
  }
}
