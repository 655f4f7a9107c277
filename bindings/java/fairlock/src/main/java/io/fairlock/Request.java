package io.fairlock;

import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Arrays;
import java.util.Map;

/** Encodes a request to the native library, in the format of {@code native/src/wire.rs}. */
final class Request {
  private static final Duration MAX_DURATION = Duration.ofNanos(Long.MAX_VALUE);

  private ByteBuffer buffer = ByteBuffer.allocate(128);

  Request(String operation) {
    add(operation);
  }

  /** Converts a duration for {@link #add(long)}. */
  static long nanos(String name, Duration duration) {
    if (duration.isNegative()) {
      throw new IllegalArgumentException(name + " must not be negative, got " + duration);
    }
    return duration.compareTo(MAX_DURATION) < 0 ? duration.toNanos() : Long.MAX_VALUE;
  }

  Request add(long number) {
    reserve(Long.BYTES).putLong(number);
    return this;
  }

  Request add(boolean flag) {
    return add(flag ? 1 : 0);
  }

  Request add(String text) {
    return add(Bytes.of(text));
  }

  Request add(Bytes bytes) {
    add(bytes.array.length).reserve(bytes.array.length).put(bytes.array);
    return this;
  }

  Request add(Bytes[] list) {
    add(list.length);
    for (Bytes bytes : list) {
      add(bytes);
    }
    return this;
  }

  Request addOptions(Map<String, ?> options) {
    options.forEach(this::addOption);
    return this;
  }

  /** Adds an option whose value is a {@code Long}, {@code Boolean}, duration or {@link Bytes}. */
  void addOption(String name, Object value) {
    add(name);
    if (value instanceof Long number) {
      add(number);
    } else if (value instanceof Boolean flag) {
      add(flag);
    } else if (value instanceof Duration duration) {
      add(nanos(name, duration));
    } else {
      add((Bytes) value);
    }
  }

  /** Runs a request that does not block, and returns its result or throws its failure. */
  Reply call() {
    return new Reply(Native.call(toByteArray())).orThrow();
  }

  byte[] toByteArray() {
    return Arrays.copyOf(buffer.array(), buffer.position());
  }

  private ByteBuffer reserve(int size) {
    if (buffer.remaining() < size) {
      buffer = ByteBuffer.allocate(2 * buffer.capacity() + size).put(buffer.flip());
    }
    return buffer;
  }
}
