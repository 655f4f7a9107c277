package io.fairlock;

/** How a key is held or requested. */
public enum Mode {
  /** A lock that excludes all others. */
  EXCLUSIVE,
  /** A lock that can be held together with other shared locks. */
  SHARED,
  /** One or more permits of a semaphore. */
  PERMIT
}
