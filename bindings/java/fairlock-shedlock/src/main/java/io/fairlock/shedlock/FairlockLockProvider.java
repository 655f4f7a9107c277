package io.fairlock.shedlock;

import io.fairlock.FairlockClient;
import io.fairlock.FairlockException;
import io.fairlock.LockHandle;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.time.Instant;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;

/**
 * Stores ShedLock's locks in fairlock, with each lock's name as its key.
 *
 * <pre>{@code
 * var executor = new DefaultLockingTaskExecutor(new FairlockLockProvider(client));
 * }</pre>
 *
 * <p>ShedLock cannot notify a task of a loss, so a lock is not renewed. Its lease is {@code
 * lockAtMostFor}, and its minimum hold is {@code lockAtLeastFor}. Extending a lock shortens
 * neither. A task can still unlock after the client has been closed, but a lock that it has
 * extended may then stay held for {@code lockAtMostFor}.
 *
 * <p>A minimum hold cannot be lengthened. If an extension lengthens {@code lockAtLeastFor},
 * unlocking therefore replaces the lease with the rest of that time, and a failover can restart
 * that lease. If the client is closed or reaches no server, that unlock throws, and {@code
 * lockAtMostFor} applies.
 *
 * <p>An evicted task cannot extend its lock, but keeps its key until it unlocks or its lease ends.
 * {@code lockAtLeastFor} still applies. If an extension has lengthened that, the provider releases
 * the key at the end of that time, provided that the client is still open.
 *
 * <p>A {@code lockAtMostFor} above the server's {@code max_lease}, by default 24 hours, throws
 * {@link IllegalArgumentException}. Other failures of the client throw {@link LockException}.
 */
public final class FairlockLockProvider implements ExtensibleLockProvider {
  private final FairlockClient client;
  private volatile Supplier<Runnable> tracker = () -> () -> {};

  /** Creates a provider. The caller remains responsible for closing {@code client}. */
  public FairlockLockProvider(FairlockClient client) {
    this.client = Objects.requireNonNull(client);
  }

  /**
   * Replaces the tracker of running tasks, with which the Spring Boot starter makes a shutdown wait
   * for them. The provider calls it on a task's thread before each attempt to lock. It runs the
   * returned action once that attempt has failed, or the task has unlocked. The tracker may throw
   * to refuse the task.
   */
  public void trackTasks(Supplier<Runnable> tracker) {
    this.tracker = Objects.requireNonNull(tracker);
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    Runnable endTask = tracker.get();
    Optional<SimpleLock> lock = Optional.empty();
    try {
      lock = tryLock(configuration, endTask);
      return lock;
    } finally {
      if (lock.isEmpty()) {
        endTask.run();
      }
    }
  }

  private Optional<SimpleLock> tryLock(LockConfiguration configuration, Runnable endTask) {
    Duration minHold = configuration.getLockAtLeastFor();
    LockOptions options = lease(configuration.getLockAtMostFor()).minHold(minHold);

    try {
      return client
          .tryLock(configuration.getName(), options)
          .map(lock -> new Grant(configuration, lock, minHoldEnd(configuration), endTask));
    } catch (FairlockException e) {
      throw new LockException(e);
    }
  }

  /**
   * Returns when the minimum hold of a new grant ends, but no earlier than the configuration's
   * {@code lockAtLeastUntil}.
   *
   * <p>ShedLock's clock counts whole milliseconds, so it can be behind the configuration's creation
   * time. Without the lower bound, {@code lockAtLeastUntil} could then be later than the result,
   * and unlocking would mistake that for an extended minimum hold.
   */
  private static Instant minHoldEnd(LockConfiguration configuration) {
    Instant fromNow = ClockProvider.now().plus(configuration.getLockAtLeastFor());
    Instant configured = configuration.getLockAtLeastUntil();
    return fromNow.isAfter(configured) ? fromNow : configured;
  }

  private static LockOptions lease(Duration duration) {
    return LockOptions.defaults().lease(duration);
  }

  /**
   * A task's lock. ShedLock's {@code AbstractSimpleLock} would refuse the unlock after a failed
   * extension, but an evicted lock keeps its key until that call.
   */
  private final class Grant implements SimpleLock {
    private final LockConfiguration configuration;
    private final LockHandle lock;

    /** When the minimum hold of the original grant ends. An extension does not change it. */
    private final Instant minHoldEnd;

    private final Runnable endTask;

    /** False once this has been unlocked, or an extension has replaced it. */
    private volatile boolean valid = true;

    Grant(LockConfiguration configuration, LockHandle lock, Instant minHoldEnd, Runnable endTask) {
      this.configuration = configuration;
      this.lock = lock;
      this.minHoldEnd = minHoldEnd;
      this.endTask = endTask;
    }

    @Override
    public void unlock() {
      requireValid();

      Instant until = configuration.getLockAtLeastUntil();
      var rest = Duration.between(ClockProvider.now(), until);
      boolean minHoldExtended = until.isAfter(minHoldEnd);

      try {
        // The server enforces only the original minimum hold, so a release could free the key too
        // early. Let the lock expire at the end of the extended minimum hold instead.
        if (minHoldExtended && rest.toMillis() > 0) {
          expireAfter(rest);
        } else {
          lock.release();
        }
        valid = false;
      } catch (FairlockException e) {
        throw new LockException(e);
      } finally {
        endTask.run();
      }
    }

    @Override
    public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
      requireValid();
      String name = configuration.getName();
      var extended =
          new LockConfiguration(ClockProvider.now(), name, lockAtMostFor, lockAtLeastFor);

      try {
        if (!renew(lockAtMostFor)) {
          // The task is still running, so only its unlock may release the key.
          return Optional.empty();
        }
      } catch (FairlockException e) {
        throw new LockException(e);
      }

      valid = false;
      return Optional.of(new Grant(extended, lock, minHoldEnd, endTask));
    }

    private void requireValid() {
      if (!valid) {
        throw new IllegalStateException(
            "lock \"" + configuration.getName() + "\" has already been unlocked or extended");
      }
    }

    /**
     * Gives the lock up so that it expires after {@code delay}. A renewal cannot shorten a lease,
     * so this attaches the lock with a new lease, and detaches it again.
     */
    private void expireAfter(Duration delay) {
      long token = lock.detach();
      try {
        LockHandle shortened = client.attach(lock.key(), token, lease(delay));
        shortened.detach();
      } catch (LockLostException e) {
        // An evicted grant cannot be attached, but keeps its key. If the grant has ended instead,
        // releasing its token has no effect.
        CompletableFuture.delayedExecutor(delay.toNanos(), TimeUnit.NANOSECONDS, Runnable::run)
            .execute(() -> client.async().release(lock.key(), token));
      }
    }

    /** Renews the lock, and returns false if it is no longer held. */
    private boolean renew(Duration lease) {
      try {
        lock.renew(lease);
        return true;
      } catch (LockLostException e) {
        // A handle reports its lock as lost in the last eighth of the lease, but ShedLock may
        // extend a lock until the very end. Renew by token, so that the server decides.
        return client.renew(lock.key(), lock.token(), lease);
      }
    }
  }
}
