package io.fairlock;

import io.fairlock.LockOptions.GrantMode;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.WeakHashMap;
import java.util.concurrent.CompletableFuture;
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
 * {@link #getHoldCount} returns zero, and locking, {@link #unlock} and {@link #token} throw {@link
 * LockLostException}. The thread can then lock the key again. If it does not, each outstanding
 * {@link #unlock} throws that exception too. A lock that is not renewed may be left to expire. Its
 * expiry is reported only by the instances through which the thread locked it.
 *
 * <p><b>Always unlock, even if {@link #isHeldByCurrentThread} is false.</b> An evicted lock keeps
 * its key until the last {@link #unlock} or the end of its lease, so that the thread can finish
 * before the next holder starts. See "Eviction" in docs/semantics.md. A lock that was lost as
 * {@link LostReason#TAKEN} is released sooner in two cases:
 *
 * <ul>
 *   <li>The thread has learned of the loss, and waits for the key again. A {@code tryLock} that
 *       does not wait releases nothing, so it can find the key held.
 *   <li>The thread learns of the loss after a {@link FencedTransaction} has thrown {@link
 *       StaleTokenException}.
 * </ul>
 *
 * <p>A thread that holds the key exclusively may also lock it shared. For any other change of mode,
 * a method that waits throws {@link IllegalStateException}. Methods that lock can also fail like
 * any call of {@link FairlockClient}.
 */
public final class FencedLock implements Lock {
  // Reentrancy is implemented in this class: the server sees one grant. A "hold" is that grant
  // together with the counts of its thread's entries. Each successful lock call "enters" the hold.
  //
  // A hold is recorded in two places. HOLDS lets all instances for the key find and re-enter it.
  // The hold "ends" at the last unlock or when the thread learns of a loss, so that the next lock
  // call acquires a new grant. A lost hold still has outstanding unlocks, which must report the
  // loss and release the grant. They find the hold in HOLDS for as long as it may keep others
  // waiting, and afterwards in the instance's lastEntered.

  /** The longest wait that the server accepts. */
  private static final long MAX_WAIT_NANOS = TimeUnit.DAYS.toNanos(365);

  /**
   * Each thread's latest hold of a key. The map is static, so that a held lock stays reachable and
   * renewed even if the application drops every instance.
   */
  private static final Map<Owner, Hold> HOLDS = new ConcurrentHashMap<>();

  /** Identifies a hold. {@code calls} stands for the client. */
  private record Owner(Calls calls, Bytes key, Thread thread) {}

  /** A thread's grant of a key, and its entries. Only that thread uses the counts and flags. */
  private static final class Hold {
    final LockHandle lock;
    final GrantMode mode;
    final Duration lease;

    /** Completing this removes the hold from {@link #HOLDS}. */
    final CompletableFuture<@Nullable Void> removal = new CompletableFuture<>();

    /** The number of outstanding unlocks by mode. A mode is removed when it reaches zero. */
    final Map<GrantMode, Integer> counts = new HashMap<>();

    /** Whether the thread has released the lock or learned of its loss. */
    boolean ended;

    /** Whether the thread has learned that the lock was taken, and has not released it early. */
    boolean mayKeepKey;

    Hold(LockHandle lock, GrantMode mode, Duration lease) {
      this.lock = lock;
      this.mode = mode;
      this.lease = lease;
    }

    /**
     * Removes a lost hold from {@link #HOLDS}, because its thread may never unlock it. A lock that
     * was taken can keep its key for up to a lease, so its hold stays for that long.
     */
    void removeAfterLoss(LostReason reason) {
      if (reason == LostReason.TAKEN) {
        removal.completeOnTimeout(null, lease.toNanos(), TimeUnit.NANOSECONDS);
      } else {
        removal.complete(null);
      }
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
   * The hold that each thread last entered through this instance. It lets the instance report a
   * loss after the hold has left {@link #HOLDS}. An entry that is never unlocked is collected with
   * the instance or the thread.
   */
  private final Map<Thread, Hold> lastEntered = Collections.synchronizedMap(new WeakHashMap<>());

  /**
   * Set when a timed {@code tryLock} throws for an outage, a refusal or an invalid argument, and
   * cleared when one returns. A campaign logs only the first such failure in a row.
   */
  private volatile boolean lastTryThrew;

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
    mode = options.grantMode();
  }

  /**
   * Waits for the lock. An interrupted thread keeps its position in the queue, and its interrupt
   * flag stays set.
   */
  @Override
  public void lock() {
    if (!reenter()) {
      releaseTakenGrant();
      startHold(acquireCall(options).join());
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
      // reenter would throw for a mode that the hold does not admit, but a try returns false.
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
      lastTryThrew = false;
      return true;
    } catch (WaitTimeoutException e) {
      lastTryThrew = false;
      return false;
    } catch (ConnectionFailedException | RefusedException | IllegalArgumentException e) {
      // Spring's leader initiator retries forever, and logs errors only at the debug level. Warn
      // about the first failure in a row, or a broken campaign would go unnoticed.
      if (campaignValue != null && !lastTryThrew) {
        logFailedCampaign(e);
      }
      lastTryThrew = true;
      throw e;
    }
  }

  /**
   * Decrements the hold count, and releases the lock when it reaches zero, even after a loss.
   *
   * @throws LockLostException if the lock was lost
   * @throws IllegalMonitorStateException if this thread has no outstanding unlock
   */
  @Override
  public void unlock() {
    Hold hold = requireHold();
    hold.decrement(mode);

    // Closing throws after a loss, so the last unlock forgets the hold before it closes the lock.
    if (hold.counts.isEmpty()) {
      hold.ended = true;
      hold.removal.complete(null);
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
    if (!awaitsUnlock(hold)) {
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

    if (reenter()) {
      return;
    }

    if (!options.deadlineHasPassed()) {
      releaseTakenGrant();
    }
    startHold(acquireCall(options).await());
  }

  private Call<LockHandle> acquireCall(LockOptions options) {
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
      return Optional.of(acquireCall(oneAttempt).join());
    } catch (WaitTimeoutException e) {
      return Optional.empty();
    }
  }

  private void logFailedCampaign(RuntimeException error) {
    String message = "cannot campaign for \"" + key + "\": " + error.getMessage();
    calls.log.publishLater(LogRecord.warning("outage", message, key.toString()));
  }

  /**
   * Enters this thread's hold again. Returns false if the thread has no hold.
   *
   * @throws LockLostException if the lock was lost, which ends the hold
   * @throws IllegalStateException if the hold does not admit this instance's mode
   */
  private boolean reenter() {
    Hold hold = currentHold();
    if (hold == null) {
      return false;
    }

    checkOrEnd(hold);
    if (!hold.admits(mode)) {
      // A second request would wait for this thread's own grant, and block the key for everyone.
      throw new IllegalStateException("this thread holds lock \"" + key + "\" in another mode");
    }

    countEntry(hold);
    return true;
  }

  /** Makes a new grant this thread's hold, and enters it once. */
  private void startHold(LockHandle lock) {
    Owner owner = owner();
    var hold = new Hold(lock, mode, options.leaseOrDefault());
    HOLDS.put(owner, hold);
    hold.removal.thenRun(() -> HOLDS.remove(owner, hold));
    countEntry(hold);

    if (options.mayExpire()) {
      // The thread may leave the lock to expire, and so never learn of the loss.
      lock.onLost(hold::removeAfterLoss);
    }
  }

  private void countEntry(Hold hold) {
    hold.increment(mode);
    lastEntered.put(Thread.currentThread(), hold);
  }

  /**
   * Does nothing while the lock is held. After a loss, it ends the hold and throws {@link
   * LockLostException}.
   */
  private void checkOrEnd(Hold hold) {
    try {
      hold.lock.check();
    } catch (LockLostException e) {
      if (!hold.ended) {
        endAfterLoss(hold, e.reason());
      }
      throw e;
    }
  }

  /**
   * Ends a lost hold, so that it cannot be entered again. The last {@link #unlock} releases the
   * lock, because the thread may use the resource until then.
   */
  private void endAfterLoss(Hold hold, LostReason reason) {
    hold.ended = true;
    hold.mayKeepKey = reason == LostReason.TAKEN;
    hold.removeAfterLoss(reason);

    // The database rejects this grant's writes, so keeping the key would protect nothing.
    if (hold.lock.wasRejectedByFence()) {
      releaseEarly(hold);
    }
  }

  /** Keeps a thread that is about to wait from queueing behind its own evicted grant. */
  private void releaseTakenGrant() {
    Hold hold = HOLDS.get(owner());
    if (hold != null) {
      releaseEarly(hold);
    }
  }

  /** Starts to release a hold's grant before the last unlock, if the hold may keep its key. */
  private void releaseEarly(Hold hold) {
    if (hold.mayKeepKey) {
      hold.mayKeepKey = false;
      // Release by token, not through the handle. Closing a released handle does nothing, so a
      // later unlock would not report the loss.
      calls.release(key, hold.lock.token()).start();
    }
  }

  /**
   * Returns this thread's hold of the key in any mode, or null if it has none or the hold has
   * ended. The lock may have been lost without the thread having learned of it.
   *
   * <p>{@link #lastEntered} takes precedence, because an expired hold leaves {@link #HOLDS} before
   * the thread has learned of the loss.
   */
  private @Nullable Hold currentHold() {
    Hold entered = lastEntered.get(Thread.currentThread());
    if (entered != null && !entered.ended) {
      return entered;
    }

    Hold latest = HOLDS.get(owner());
    return latest != null && !latest.ended ? latest : null;
  }

  /**
   * Returns the hold that the next unlock applies to: the current hold if it has an outstanding
   * unlock in this instance's mode, or else the latest lost hold that still has one.
   *
   * @throws IllegalMonitorStateException if neither exists
   */
  private Hold requireHold() {
    Hold hold = currentHold();
    if (!awaitsUnlock(hold)) {
      hold = HOLDS.get(owner());
    }
    if (!awaitsUnlock(hold)) {
      hold = lastEntered.get(Thread.currentThread());
    }
    if (!awaitsUnlock(hold)) {
      throw new IllegalMonitorStateException("this thread does not hold lock \"" + key + "\"");
    }
    return hold;
  }

  private boolean awaitsUnlock(@Nullable Hold hold) {
    return hold != null && hold.count(mode) > 0;
  }

  private Owner owner() {
    return new Owner(calls, key, Thread.currentThread());
  }
}
