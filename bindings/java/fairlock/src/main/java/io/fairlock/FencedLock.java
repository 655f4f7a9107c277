package io.fairlock;

import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;

/**
 * A distributed {@link Lock} that belongs to a thread, is reentrant, and has a fencing token.
 * Threads get it in FIFO order, whichever process they are in.
 *
 * <pre>{@code
 * FencedLock lock = client.reentrantLock("order:42");
 * lock.lock();
 * try {
 *   orders.update(42, lock.token());
 * } finally {
 *   lock.unlock();
 * }
 * }</pre>
 *
 * <p>Instances with the same client, key and mode are interchangeable. A held lock stays held and
 * renewed if the client is closed or the instance is garbage collected.
 *
 * <p>Every method that locks throws {@link LockLostException} if the thread is re-entering a lock
 * that was lost, and leaves the hold count unchanged. A method that waits throws {@link
 * IllegalStateException} if the thread holds the key in another mode. They can also fail like any
 * call of {@link FairlockClient}.
 */
public final class FencedLock implements Lock {
  /** The longest wait that the server accepts. */
  private static final long MAX_WAIT_NANOS = TimeUnit.DAYS.toNanos(365);

  /** It is static so that a held lock stays reachable. A free key has no entry. */
  private static final Map<Owner, Hold> HOLDS = new ConcurrentHashMap<>();

  private record Owner(Calls client, Bytes key, Thread thread) {}

  /** Only the owning thread uses it. */
  private static final class Hold {
    final LockHandle lock;
    final Object mode;
    int count = 1;

    Hold(LockHandle lock, Object mode) {
      this.lock = lock;
      this.mode = mode;
    }
  }

  private final Calls client;
  private final Bytes key;
  private final LockOptions options;
  private final Object mode;

  FencedLock(Calls client, Bytes key, LockOptions options) {
    if (options.limitsWait()) {
      throw new IllegalArgumentException(
          "maxWait and deadline do not apply to a reentrant lock; use tryLock(time, unit)");
    }
    this.client = client;
    this.key = Objects.requireNonNull(key);
    this.options = options;
    mode = options.mode();
  }

  /** Waits for the lock. An interrupted thread keeps its position, and its flag stays set. */
  @Override
  public void lock() {
    if (!reenter()) {
      enter(client.lock(key, options).join());
    }
  }

  /** Waits for the lock. An interrupt removes the request from the queue. */
  @Override
  public void lockInterruptibly() throws InterruptedException {
    lockInterruptibly(options);
  }

  /** Takes the lock if that needs no waiting. It does not overtake waiting threads. */
  @Override
  public boolean tryLock() {
    Hold hold = HOLDS.get(owner());
    if (hold != null) {
      return hold.mode.equals(mode) && reenter();
    }
    Optional<LockHandle> lock = client.tryLock(key, options).join();
    lock.ifPresent(this::enter);
    return lock.isPresent();
  }

  /** Waits at most the given time. Zero or less does not wait, and over a year means no limit. */
  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    long nanos = Math.max(0, unit.toNanos(time));
    try {
      lockInterruptibly(
          nanos > MAX_WAIT_NANOS ? options : options.deadline(System.nanoTime() + nanos));
      return true;
    } catch (WaitTimeoutException e) {
      return false;
    }
  }

  /**
   * Decrements the hold count, and releases the lock when it reaches zero.
   *
   * @throws LockLostException if the lock was lost, which sets the hold count to zero
   * @throws IllegalMonitorStateException if the hold count of this thread is zero
   */
  @Override
  public void unlock() {
    Hold hold = requireHold();
    if (--hold.count == 0 || !hold.lock.isHeld()) {
      HOLDS.remove(owner());
      hold.lock.close();
    }
  }

  /**
   * Conditions are not supported.
   *
   * @throws UnsupportedOperationException always
   */
  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("a distributed lock has no conditions");
  }

  /**
   * Returns the fencing token of this thread's grant. Re-entering does not change it.
   *
   * @throws LockLostException if the lock was lost
   * @throws IllegalMonitorStateException if the hold count of this thread is zero
   */
  public long token() {
    LockHandle lock = requireHold().lock;
    lock.check();
    return lock.token();
  }

  /** Returns whether this thread has the lock and has not lost it, without contacting a server. */
  public boolean isHeldByCurrentThread() {
    Hold hold = HOLDS.get(owner());
    return hold != null && hold.lock.isHeld();
  }

  /** Returns how many calls of {@link #unlock} this thread has yet to make. */
  public int getHoldCount() {
    Hold hold = HOLDS.get(owner());
    return hold == null ? 0 : hold.count;
  }

  @Override
  public String toString() {
    return "FencedLock[key=" + key + "]";
  }

  private void lockInterruptibly(LockOptions options) throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    if (!reenter()) {
      enter(client.lock(key, options).await());
    }
  }

  private boolean reenter() {
    Hold hold = HOLDS.get(owner());
    if (hold == null) {
      return false;
    }
    hold.lock.check();
    if (!hold.mode.equals(mode)) {
      // The request would wait for this thread's own grant, and block the key for everyone.
      throw new IllegalStateException("this thread holds lock \"" + key + "\" in another mode");
    }
    hold.count = Math.incrementExact(hold.count);
    return true;
  }

  private void enter(LockHandle lock) {
    HOLDS.put(owner(), new Hold(lock, mode));
  }

  private Hold requireHold() {
    Hold hold = HOLDS.get(owner());
    if (hold == null) {
      throw new IllegalMonitorStateException("this thread does not hold lock \"" + key + "\"");
    }
    return hold;
  }

  private Owner owner() {
    return new Owner(client, key, Thread.currentThread());
  }
}
