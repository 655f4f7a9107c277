package io.fairlock;

import java.util.Optional;
import org.jspecify.annotations.Nullable;

/**
 * The base class of this library's exceptions, which is itself thrown if the native library cannot
 * be loaded. Invalid arguments throw {@link IllegalArgumentException} instead.
 */
public class FairlockException extends RuntimeException {
  private static final long serialVersionUID = 1;

  private final byte @Nullable [] key;
  private final boolean retryable;

  record Details(String message, @Nullable Bytes key, boolean retryable) {}

  FairlockException(String message) {
    this(new Details(message, null, false));
  }

  FairlockException(Details details) {
    super(details.message);
    key = details.key == null ? null : details.key.array;
    retryable = details.retryable;
  }

  /** Returns whether the same call may succeed later. */
  public boolean isRetryable() {
    return retryable;
  }

  /** Returns the key of the failed operation, without the client's namespace, if it has one. */
  public Optional<String> key() {
    return keyBytes().map(Bytes::toString);
  }

  /** Returns the exact bytes of {@link #key()}. */
  public Optional<Bytes> keyBytes() {
    return Optional.ofNullable(key).map(Bytes::new);
  }
}
