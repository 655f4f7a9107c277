package io.fairlock.spring;

import io.fairlock.FencedLock;
import io.fairlock.LockLostException;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/** Gives a {@link Locked} method its lock, for fencing. */
public final class CurrentLock {
  /** The innermost {@link Locked} method that this thread is running. */
  private static final ThreadLocal<@Nullable Frame> FRAME = new ThreadLocal<>();

  /**
   * A running {@link Locked} method, as an entry in the thread's stack of such methods. It is
   * pushed after the lock has been taken. Closing it pops it and unlocks once.
   */
  record Frame(String key, FencedLock lock, boolean throwOnLost, @Nullable Frame outer)
      implements AutoCloseable {
    static Frame push(String key, FencedLock lock, boolean throwOnLost) {
      var frame = new Frame(key, lock, throwOnLost, FRAME.get());
      FRAME.set(frame);
      return frame;
    }

    @Override
    public void close() {
      FRAME.set(outer);
      try {
        lock.unlock();
      } catch (LockLostException e) {
        // A method whose writes are all fenced can ignore the loss. See Locked#throwOnLost.
        if (throwOnLost) {
          throw e;
        }
      }
    }
  }

  private CurrentLock() {}

  /**
   * Returns the lock that a {@link Locked} method on this thread holds for {@code key}. That may be
   * the current method or one of its callers. The lock may have been lost since it was acquired.
   *
   * <p>The key is required because a call within one bean bypasses Spring's proxy and takes no
   * lock. Without the key, a method that is called in that way would get its caller's lock, and
   * could fence its writes with the token of another key.
   *
   * @param key the result of the {@link Locked#key} expression, such as {@code "order:" + id},
   *     without the client's namespace
   * @throws IllegalStateException if no such method holds {@code key}
   */
  public static FencedLock get(String key) {
    FencedLock lock = find(Objects.requireNonNull(key));
    if (lock != null) {
      return lock;
    }

    List<String> keys = frames().map(frame -> '"' + frame.key + '"').distinct().toList();
    String held = keys.isEmpty() ? "none" : String.join(", ", keys);
    throw new IllegalStateException(
        ("no @Locked method on this thread holds lock \"%s\" (held: %s); a call from the same bean"
                + " takes no lock, so call the method from another bean, and check that its"
                + " annotation yields this key")
            .formatted(key, held));
  }

  static @Nullable FencedLock find(String key) {
    return frames().filter(frame -> frame.key.equals(key)).map(Frame::lock).findAny().orElse(null);
  }

  /** Returns this thread's running {@link Locked} methods, innermost first. */
  static Stream<Frame> frames() {
    return Stream.iterate(FRAME.get(), Objects::nonNull, Frame::outer);
  }
}
