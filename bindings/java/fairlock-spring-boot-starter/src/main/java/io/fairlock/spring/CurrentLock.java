package io.fairlock.spring;

import io.fairlock.FencedLock;
import java.util.LinkedHashSet;
import java.util.Objects;
import org.jspecify.annotations.Nullable;

/** Gives a {@link Locked} method its lock, for fencing. */
public final class CurrentLock {
  /** The innermost {@link Locked} method that this thread is running. */
  static final ThreadLocal<@Nullable Frame> FRAME = new ThreadLocal<>();

  record Frame(String key, FencedLock lock, @Nullable Frame outer) {}

  private CurrentLock() {}

  /**
   * Returns the lock that a {@link Locked} method on this thread holds for {@code key}. That may be
   * the current method or one of its callers. The lock may have been lost since it was acquired.
   *
   * <p>A call within one bean bypasses Spring's proxy and takes no lock. Naming the key keeps such
   * a method from fencing its writes with the lock that its caller holds for another key.
   *
   * @param key the result of the {@link Locked#key} expression, such as {@code "order:" + id},
   *     without the client's namespace
   * @throws IllegalStateException if no such method holds {@code key}
   */
  public static FencedLock get(String key) {
    Objects.requireNonNull(key);
    var held = new LinkedHashSet<String>();
    for (Frame frame = FRAME.get(); frame != null; frame = frame.outer) {
      if (frame.key.equals(key)) {
        return frame.lock;
      }
      held.add('"' + frame.key + '"');
    }
    throw new IllegalStateException(
        ("no @Locked method on this thread holds lock \"%s\" (held: %s); a call from the same bean"
                + " takes no lock, so call the method from another bean, and check that its"
                + " annotation yields this key")
            .formatted(key, held.isEmpty() ? "none" : String.join(", ", held)));
  }
}
