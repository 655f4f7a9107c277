package io.fairlock;

import org.jspecify.annotations.Nullable;

/**
 * The leader of an {@link Election}.
 *
 * @param valueBytes the value that it campaigned with
 * @param token the fencing token of this leadership
 * @param name its client name
 */
public record Leader(Bytes valueBytes, long token, @Nullable String name) {
  /** Returns the value as text. */
  public String value() {
    return valueBytes.toString();
  }

  static Leader read(Reply reply) {
    return new Leader(reply.bytes(), reply.number(), reply.optional(Reply::text));
  }
}
