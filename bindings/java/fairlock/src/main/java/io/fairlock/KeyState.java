package io.fairlock;

import org.jspecify.annotations.Nullable;

/**
 * The state of a key.
 *
 * @param holder its oldest holder (the newest if the oldest is outranked), or null if it is free
 * @param waiters the length of its queue
 */
public record KeyState(@Nullable HeldLock holder, long waiters) {
  /** Returns whether the key has a holder. */
  public boolean isHeld() {
    return holder != null;
  }

  static KeyState read(Value record) {
    return new KeyState(
        record.field("holder").optional(HeldLock::read), record.field("waiters").number());
  }
}
