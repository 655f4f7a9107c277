package io.fairlock;

import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Arrays;
import java.util.Map;

/**
 * Encodes an operation of the native library and its named arguments, in the format of {@code
 * native/src/wire.rs}.
 */
final class Request {
  private static final Duration MAX_DURATION = Duration.ofNanos(Long.MAX_VALUE);
  private static final int INITIAL_CAPACITY = 256;

  private ByteBuffer buffer = ByteBuffer.allocate(INITIAL_CAPACITY);

  Request(String operation) {
    add("operation", operation);
  }

  /**
   * Converts a duration to nanoseconds for {@link #add(String, long)}, up to {@code
   * Long.MAX_VALUE}.
   *
   * @throws IllegalArgumentException if it is negative; the message calls it {@code name}
   */
  static long nanos(String name, Duration duration) {
    if (duration.isNegative()) {
      throw new IllegalArgumentException(name + " must not be negative, got " + duration);
    }
    return duration.compareTo(MAX_DURATION) < 0 ? duration.toNanos() : Long.MAX_VALUE;
  }

  Request add(String name, long number) {
    putName(name);
    putNumber(number);
    return this;
  }

  Request add(String name, boolean flag) {
    return add(name, flag ? 1 : 0);
  }

  Request add(String name, String text) {
    return add(name, Bytes.of(text));
  }

  Request add(String name, Bytes bytes) {
    putName(name);
    putBytes(bytes.array);
    return this;
  }

  Request add(String name, Bytes[] list) {
    putName(name);

    int start = beginItem();
    for (Bytes bytes : list) {
      putBytes(bytes.array);
    }
    endItem(start);
    return this;
  }

  /** Adds a record whose values are {@code Long}, {@code Boolean}, durations or {@link Bytes}. */
  Request add(String name, Map<String, ?> record) {
    putName(name);

    int start = beginItem();
    record.forEach(this::addField);
    endItem(start);
    return this;
  }

  /**
   * Runs this request, which must be for an operation that does not block. Returns its result or
   * throws its failure.
   */
  Value call() {
    byte[] reply = Native.call(toByteArray());
    return new Reply(new Value(reply)).orThrow();
  }

  byte[] toByteArray() {
    return Arrays.copyOf(buffer.array(), buffer.position());
  }

  private void addField(String name, Object value) {
    if (value instanceof Long number) {
      add(name, number);
    } else if (value instanceof Boolean flag) {
      add(name, flag);
    } else if (value instanceof Duration duration) {
      add(name, nanos(name, duration));
    } else {
      add(name, (Bytes) value);
    }
  }

  private void putName(String name) {
    putBytes(Bytes.of(name).array);
  }

  private void putNumber(long number) {
    reserve(Integer.BYTES + Long.BYTES).putInt(Long.BYTES).putLong(number);
  }

  private void putBytes(byte[] bytes) {
    reserve(Integer.BYTES + bytes.length).putInt(bytes.length).put(bytes);
  }

  /** Leaves room for the length of a list or record, and returns where its content starts. */
  private int beginItem() {
    return reserve(Integer.BYTES).putInt(0).position();
  }

  /** Fills in the length of the list or record whose content began at {@code start}. */
  private void endItem(int start) {
    buffer.putInt(start - Integer.BYTES, buffer.position() - start);
  }

  /** Returns the buffer, which is replaced if it has no room for {@code size} more bytes. */
  private ByteBuffer reserve(int size) {
    if (buffer.remaining() < size) {
      buffer = ByteBuffer.allocate(2 * buffer.capacity() + size).put(buffer.flip());
    }
    return buffer;
  }
}
