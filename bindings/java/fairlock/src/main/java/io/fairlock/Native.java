package io.fairlock;

/** The entry points of the native library. {@link NativeLibrary#load} must come first. */
final class Native {
  private Native() {}

  /** Runs a request that does not block, and returns its reply. */
  static native byte[] call(byte[] request);

  /** Starts a request. {@link #poll} returns exactly one reply for it. */
  static native void submit(long id, byte[] request);

  /** Cancels a request, unless {@link #poll} has already taken its reply. */
  static native void cancel(long id);

  /** Waits for at most a second, and returns a list of IDs with their replies. */
  static native byte[] poll();
}
