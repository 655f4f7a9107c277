package io.fairlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;
import org.jspecify.annotations.Nullable;

/** An immutable sequence of bytes, in which the native library takes keys, values and settings. */
final class Bytes {
  /** The array is not copied, so neither its creator nor its readers may modify it. */
  final byte[] array;

  Bytes(byte[] array) {
    this.array = array;
  }

  /**
   * Returns the UTF-8 encoding of {@code text}.
   *
   * @throws IllegalArgumentException if it has an unpaired surrogate
   */
  static Bytes of(String text) {
    // getBytes would replace an unpaired surrogate with '?', so different keys would collide.
    // Reject such a string instead. codePointAt returns a surrogate only if it is unpaired.
    for (int i = 0; i < text.length(); ) {
      int codePoint = text.codePointAt(i);
      if (codePoint >= Character.MIN_SURROGATE && codePoint <= Character.MAX_SURROGATE) {
        throw new IllegalArgumentException("string has an unpaired surrogate at index " + i);
      }
      i += Character.charCount(codePoint);
    }

    return new Bytes(text.getBytes(UTF_8));
  }

  /** Decodes the bytes as UTF-8, with U+FFFD in place of invalid sequences. */
  @Override
  public String toString() {
    return new String(array, UTF_8);
  }

  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof Bytes bytes && Arrays.equals(array, bytes.array);
  }

  @Override
  public int hashCode() {
    return Arrays.hashCode(array);
  }
}
