package io.fairlock.spring;

import io.fairlock.FencedLock;

/** Gives a {@link Locked} method its lock, for fencing. */
public final class CurrentLock {
  static final ThreadLocal<FencedLock> LOCK = new ThreadLocal<>();

  private CurrentLock() {}

  /**
   * Returns the lock of the innermost {@link Locked} method that this thread is running.
   *
   * @throws IllegalStateException if there is none
   */
  public static FencedLock get() {
    FencedLock lock = LOCK.get();
    if (lock == null) {
      throw new IllegalStateException(
          "this thread is not in a @Locked method that was called from another bean");
    }
    return lock;
  }
}
