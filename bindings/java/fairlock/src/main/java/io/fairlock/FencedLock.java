package io.fairlock;

import io.fairlock.LockOptions.GrantMode;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.WeakHashMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import org.jspecify.annotations.Nullable;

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
 * <p>Instances with the same client, key and mode share a thread's hold. A held lock stays held and
 * renewed if the client is closed or the instance is garbage collected. Re-entering keeps the grant
 * and its options.
 *
 * <p>A thread learns of a loss from its next call: {@link #isHeldByCurrentThread} returns false,
 * {@link #getHoldCount} returns zero, and the others throw {@link LockLostException}. It can then
 * lock the key again. If it does not, each outstanding {@link #unlock} throws that exception too. A
 * lock that is not renewed may be left to expire. Only the instances that locked it report that.
 *
 * <p>A lock that was lost as {@link LostReason#TAKEN}, as after a stale token, is released once its
 * thread learns of the loss. The next holder can then start before the thread has unlocked.
 *
 * <p>A thread that holds the key exclusively may also lock it shared. For any other change of mode,
 * a method that waits throws {@link IllegalStateException}. Methods that lock can also fail like
 * any call of {@link FairlockClient}.
 */
public final class FencedLock implements Lock {
  /** The longest wait that the server accepts. */
  private static final long MAX_WAIT_NANOS = TimeUnit.DAYS.toNanos(365);

  /** The current holds. The map is static so that a held lock stays reachable. */
  private static final Map<Owner, Hold> HOLDS = new ConcurrentHashMap<>();

  private record Owner(Calls calls, Bytes key, Thread thread) {}

  /** A thread's grant of a key, and how often it has entered it. Only that thread uses it. */
  private static final class Hold {
    final LockHandle lock;
    final GrantMode mode;

    /** The outstanding unlocks of each mode that has any. */
    final Map<GrantMode, Integer> counts = new HashMap<>();

    /** Whether the thread has released the lock or learned of its loss. */
    boolean ended;

    Hold(LockHandle lock, GrantMode mode) {
      this.lock = lock;
      this.mode = mode;
    }

    /** Returns whether the thread may enter this hold in the requested mode. */
    boolean admits(GrantMode requested) {
      return mode.equals(requested)
          || (mode.equals(LockOptions.EXCLUSIVE) && requested.equals(LockOptions.SHARED));
    }

    /** Returns the number of outstanding unlocks in a mode. */
    int count(GrantMode entryMode) {
      return counts.getOrDefault(entryMode, 0);
    }

    void increment(GrantMode entryMode) {
      counts.merge(entryMode, 1, Math::addExact);
    }

    void decrement(GrantMode entryMode) {
      counts.computeIfPresent(entryMode, (unused, count) -> count == 1 ? null : count - 1);
    }
  }

  private final Calls calls;
  private final Bytes key;

  /** The value to campaign with, if this is the lock of an election. */
  private final @Nullable Bytes campaignValue;

  private final LockOptions options;
  private final GrantMode mode;

  /**
   * The hold that each thread last entered through this instance. It reports a loss after the hold
   * has left {@link #HOLDS}, and is collected with the instance or the thread.
   */
  private final Map<Thread, Hold> lastEntered = Collections.synchronizedMap(new WeakHashMap<>());

  /** Whether the last timed {@code tryLock} failed. */
  private volatile boolean lastTryFailed;

  FencedLock(Calls calls, Bytes key, LockOptions options) {
    this(calls, key, null, options);
  }

  FencedLock(Calls calls, Bytes key, @Nullable Bytes campaignValue, LockOptions options) {
    if (options.limitsWait()) {
      throw new IllegalArgumentException(
          "maxWait and deadlineNanoTime do not apply to a reentrant lock; use tryLock(time, unit)");
    }

    this.calls = calls;
    this.key = Objects.requireNonNull(key);
    this.campaignValue = campaignValue;
    this.options = options;
    mode = options.mode();
  }

  /** Waits for the lock. An interrupted thread keeps its position, and its flag stays set. */
  @Override
  public void lock() {
    if (!reenter()) {
      startHold(acquire(options).join());
    }
  }

  /** Waits for the lock. An interrupt removes the request from the queue. */
  @Override
  public void lockInterruptibly() throws InterruptedException {
    lockInterruptibly(options);
  }

  /**
   * Like {@link #lockInterruptibly()}, but waits at most {@code maxWait}. Zero means no limit.
   *
   * @throws WaitTimeoutException if that time passes; it names the holder
   * @throws IllegalArgumentException if {@code maxWait} is negative or over a year
   */
  public void lockInterruptibly(Duration maxWait) throws InterruptedException {
    lockInterruptibly(options.maxWait(maxWait));
  }

  /** Takes the lock if that needs no waiting. It does not overtake waiting threads. */
  @Override
  public boolean tryLock() {
    Hold hold = currentHold();
    if (hold != null) {
      checkOrEnd(hold);
      return hold.admits(mode) && reenter();
    }

    Optional<LockHandle> lock = tryAcquire();
    lock.ifPresent(this::startHold);
    return lock.isPresent();
  }

  /** Waits at most the given time. Zero or less does not wait, and over a year means no limit. */
  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    long nanos = Math.max(0, unit.toNanos(time));
    LockOptions timed =
        nanos > MAX_WAIT_NANOS ? options : options.deadlineNanoTime(System.nanoTime() + nanos);

    try {
      lockInterruptibly(timed);
      lastTryFailed = false;
      return true;
    } catch (WaitTimeoutException e) {
      lastTryFailed = false;
      return false;
    } catch (ConnectionFailedException | RefusedException | IllegalArgumentException e) {
      // Spring's leader initiator retries forever, and logs errors only at the debug level.
      if (campaignValue != null && !lastTryFailed) {
        logFailedCampaign(e);
      }
      lastTryFailed = true;
      throw e;
    }
  }

  /**
   * Decrements the hold count, and releases the lock when it reaches zero.
   *
   * @throws LockLostException if the lock was lost
   * @throws IllegalMonitorStateException if this thread has no outstanding unlock
   */
  @Override
  public void unlock() {
    Hold hold = requireHold();
    hold.decrement(mode);

    if (hold.counts.isEmpty()) {
      end(hold);
      lastEntered.remove(Thread.currentThread(), hold);
      hold.lock.close();
    } else {
      checkOrEnd(hold);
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
   * @throws IllegalMonitorStateException if this thread has no outstanding unlock
   */
  public long token() {
    Hold hold = requireHold();
    checkOrEnd(hold);
    return hold.lock.token();
  }

  /**
   * Like {@link LockHandle#fenceSql}, for this thread's grant.
   *
   * @throws IllegalMonitorStateException if this thread has no outstanding unlock
   */
  public FenceSql fenceSql(String dialect) {
    return handle().fenceSql(dialect);
  }

  /** Returns whether this thread has the lock and has not lost it, without waiting for a server. */
  public boolean isHeldByCurrentThread() {
    return getHoldCount() > 0;
  }

  /** Returns how many times this thread holds the lock in this mode, or zero after a loss. */
  public int getHoldCount() {
    Hold hold = currentHold();
    if (hold == null || hold.count(mode) == 0) {
      return 0;
    }

    try {
      checkOrEnd(hold);
    } catch (LockLostException e) {
      return 0;
    }
    return hold.count(mode);
  }

  @Override
  public String toString() {
    return "FencedLock[key=" + key + "]";
  }

  /** Returns this thread's grant, which may have been lost. */
  LockHandle handle() {
    return requireHold().lock;
  }

  private void lockInterruptibly(LockOptions options) throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }

    if (!reenter()) {
      startHold(acquire(options).await());
    }
  }

  private Call<LockHandle> acquire(LockOptions options) {
    return campaignValue == null
        ? calls.lock(key, options)
        : calls.campaign(key, campaignValue, options);
  }

  private Optional<LockHandle> tryAcquire() {
    if (campaignValue == null) {
      return calls.tryLock(key, options).join();
    }

    // An election has no tryLock, but a campaign whose deadline has passed makes one attempt.
    try {
      LockOptions oneAttempt = options.deadlineNanoTime(System.nanoTime());
      return Optional.of(acquire(oneAttempt).join());
    } catch (WaitTimeoutException e) {
      return Optional.empty();
    }
  }

  private void logFailedCampaign(RuntimeException error) {
    String message = "cannot campaign for \"" + key + "\": " + error.getMessage();
    calls.log.publishLater(LogRecord.warning("outage", message, key.toString()));
  }

  /** Enters this thread's hold again. Returns false if the thread has none. */
  private boolean reenter() {
    Hold hold = currentHold();
    if (hold == null) {
      return false;
    }

    checkOrEnd(hold);
    if (!hold.admits(mode)) {
      // The request would wait for this thread's own grant, and block the key for everyone.
      throw new IllegalStateException("this thread holds lock \"" + key + "\" in another mode");
    }

    countEntry(hold);
    return true;
  }

  /** Makes a new grant this thread's hold. */
  private void startHold(LockHandle lock) {
    Owner owner = owner();
    var hold = new Hold(lock, mode);
    HOLDS.put(owner, hold);
    countEntry(hold);

    if (options.mayExpire()) {
      // The thread may leave the lock to expire and never unlock it, which would leak the entry.
      lock.onLost(reason -> HOLDS.remove(owner, hold));
    }
  }

  private void countEntry(Hold hold) {
    hold.increment(mode);
    lastEntered.put(Thread.currentThread(), hold);
  }

  /** Throws {@link LockLostException} if the lock was lost, and then ends the hold. */
  private void checkOrEnd(Hold hold) {
    try {
      hold.lock.check();
    } catch (LockLostException e) {
      if (!hold.ended && e.reason() == LostReason.TAKEN) {
        // After a stale token, the server still has the grant, and a caller that first checks
        // isHeldByCurrentThread will not unlock. Release by token, because releasing through the
        // handle would keep a later unlock from reporting the loss.
        calls.release(key, hold.lock.token()).start();
      }
      end(hold);
      throw e;
    }
  }

  /** Ends a hold without releasing its lock, because the thread may still use the resource. */
  private void end(Hold hold) {
    hold.ended = true;
    HOLDS.remove(owner(), hold);
  }

  /** Returns the hold that this thread has as far as it knows, in any mode. */
  private @Nullable Hold currentHold() {
    Hold hold = lastEntered.get(Thread.currentThread());
    return hold != null && !hold.ended ? hold : HOLDS.get(owner());
  }

  /** Returns the hold that the next unlock applies to, which may have been lost. */
  private Hold requireHold() {
    Hold hold = currentHold();
    if (hold == null || hold.count(mode) == 0) {
      hold = lastEntered.get(Thread.currentThread());
    }
    if (hold == null || hold.count(mode) == 0) {
      throw new IllegalMonitorStateException("this thread does not hold lock \"" + key + "\"");
    }
    return hold;
  }

  private Owner owner() {
    return new Owner(calls, key, Thread.currentThread());
  }
}
