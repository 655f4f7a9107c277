package io.fairlock;

import java.util.concurrent.locks.ReadWriteLock;

/**
 * The shared and the exclusive {@link FencedLock} of one key. A reader never overtakes a waiting
 * writer. See "Shared locks and semaphores" in docs/semantics.md.
 *
 * <p>A writer may take the read lock. The key then stays exclusive until the thread has unlocked
 * both. A reader cannot take the write lock.
 */
public final class FencedReadWriteLock implements ReadWriteLock {
  private final FencedLock readLock;
  private final FencedLock writeLock;

  FencedReadWriteLock(FencedLock readLock, FencedLock writeLock) {
    this.readLock = readLock;
    this.writeLock = writeLock;
  }

  @Override
  public FencedLock readLock() {
    return readLock;
  }

  @Override
  public FencedLock writeLock() {
    return writeLock;
  }
}
