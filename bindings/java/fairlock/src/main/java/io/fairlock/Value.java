package io.fairlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * An immutable view of a value from the native library, in the format of {@code
 * native/src/wire.rs}. The format does not record types, so the caller chooses how to read it.
 */
final class Value {
  /** The whole message, of which this value is the range from {@link #start} to {@link #end}. */
  private final ByteBuffer message;

  private final int start;
  private final int end;

  Value(byte[] encoded) {
    this(ByteBuffer.wrap(encoded), 0, encoded.length);
  }

  private Value(ByteBuffer message, int start, int end) {
    this.message = message;
    this.start = start;
    this.end = end;
  }

  /**
   * Returns a field of this record. A missing field is a bug, because the native library sends an
   * absent value as an empty optional.
   */
  Value field(String name) {
    byte[] wanted = name.getBytes(UTF_8);

    int position = start;
    while (position < end) {
      Value fieldName = itemAt(position);
      Value fieldValue = itemAt(fieldName.end);
      if (fieldName.hasBytes(wanted)) {
        return fieldValue;
      }
      position = fieldValue.end;
    }
    throw new IllegalStateException("the native library sent no field " + name);
  }

  long number() {
    return message.getLong(start);
  }

  boolean flag() {
    return number() != 0;
  }

  Duration duration() {
    return Duration.ofNanos(number());
  }

  byte[] bytes() {
    return Arrays.copyOfRange(message.array(), start, end);
  }

  String text() {
    return new String(message.array(), start, end - start, UTF_8);
  }

  <E extends Enum<E>> E constant(Class<E> type) {
    return Enum.valueOf(type, text().toUpperCase(Locale.ROOT));
  }

  /** Reads an optional value, and returns null if it is absent. */
  <T> @Nullable T optional(Function<Value, T> read) {
    return start == end ? null : read.apply(itemAt(start));
  }

  <T> List<T> list(Function<Value, T> read) {
    var list = new ArrayList<T>();

    int position = start;
    while (position < end) {
      Value item = itemAt(position);
      list.add(read.apply(item));
      position = item.end;
    }
    return Collections.unmodifiableList(list);
  }

  /** Returns the item whose length is stored at {@code position}. */
  private Value itemAt(int position) {
    int length = message.getInt(position);
    int itemStart = position + Integer.BYTES;
    return new Value(message, itemStart, itemStart + length);
  }

  private boolean hasBytes(byte[] expected) {
    return end - start == expected.length
        && Arrays.equals(message.array(), start, end, expected, 0, expected.length);
  }
}
