package io.fairlock;

/** The entry points of the native library. {@link NativeLibrary#load} must be called first. */
final class Native {
  private Native() {}

  /** Runs a request that does not block, and returns its reply. */
  static native byte[] call(byte[] request);

  /** Starts a request. {@link #poll} returns exactly one reply for it. */
  static native void submit(long id, byte[] request);

  /**
   * Cancels a request, whose reply is then a failure. This has no effect if {@link #poll} has
   * already taken the reply.
   */
  static native void cancel(long id);

  /** Waits for at most a second, and returns a list of IDs with their replies. */
  static native byte[] poll();
}
