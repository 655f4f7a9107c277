package io.fairlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/** Decodes a reply of the native library, in the format of {@code native/src/wire.rs}. */
final class Reply {
  private final ByteBuffer buffer;
  private final boolean failed;

  Reply(byte[] encoded) {
    buffer = ByteBuffer.wrap(encoded);
    failed = flag();
  }

  boolean failed() {
    return failed;
  }

  /** Throws a failure. It is created here so that its stack trace shows the caller. */
  Reply orThrow() {
    if (!failed) {
      return this;
    }
    String kind = text();
    String message = text();
    var details = new FairlockException.Details(message, optional(Reply::text), flag());
    // This flag precedes the fields of the specific exception, which the kind already implies.
    flag();
    throw switch (kind) {
      case "argument" -> new IllegalArgumentException(message);
      case "wait_timeout" ->
          new WaitTimeoutException(details, optional(HeldLock::read), optional(Reply::number));
      case "connection_failed" -> new ConnectionFailedException(details);
      case "refused" -> new RefusedException(details, text());
      case "lock_lost" -> new LockLostException(details, constant(LostReason.class));
      case "release_unconfirmed" -> new ReleaseUnconfirmedException(details);
      case "stale_token" -> new StaleTokenException(details);
      case "closed" -> new ClientClosedException(details);
      case "server" -> new ServerException(details);
      default -> new IllegalStateException(message);
    };
  }

  long number() {
    return buffer.getLong();
  }

  boolean flag() {
    return number() != 0;
  }

  Duration duration() {
    return Duration.ofNanos(number());
  }

  byte[] array() {
    var array = new byte[(int) number()];
    buffer.get(array);
    return array;
  }

  String text() {
    return new String(array(), UTF_8);
  }

  <E extends Enum<E>> E constant(Class<E> type) {
    return Enum.valueOf(type, text().toUpperCase(Locale.ROOT));
  }

  <T> @Nullable T optional(Function<Reply, T> read) {
    return flag() ? read.apply(this) : null;
  }

  <T> List<T> list(Function<Reply, T> read) {
    var list = new ArrayList<T>();
    for (long left = number(); left > 0; left--) {
      list.add(read.apply(this));
    }
    return Collections.unmodifiableList(list);
  }
}
