package io.fairlock.shedlock;

import io.fairlock.FairlockClient;
import io.fairlock.FairlockException;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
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
 * lockAtMostFor}, also if the client closes or the JVM exits. See "Detach and attach" in
 * docs/semantics.md. Extending a lock never shortens its lease.
 *
 * <p>A {@code lockAtMostFor} above the server's {@code max_lease}, by default 24 hours, throws
 * {@link IllegalArgumentException}. Other failures of the client throw {@link LockException}.
 */
public final class FairlockLockProvider implements ExtensibleLockProvider {
  private final FairlockClient client;

  /** Creates a provider. The caller remains responsible for closing {@code client}. */
  public FairlockLockProvider(FairlockClient client) {
    this.client = Objects.requireNonNull(client);
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    try {
      // Unlike the lock of tryAcquire, a scope is not released if the client closes meanwhile.
      return client
          .tryLock(configuration.getName(), lease(configuration.getLockAtMostFor()))
          .map(lock -> new Grant(configuration, lock.detach()));
    } catch (FairlockException e) {
      throw new LockException(e);
    }
  }

  private static LockOptions lease(Duration duration) {
    return LockOptions.defaults().lease(duration);
  }

  private final class Grant extends AbstractSimpleLock {
    private final long token;

    Grant(LockConfiguration configuration, long token) {
      super(configuration);
      this.token = token;
    }

    @Override
    protected void doUnlock() {
      String key = lockConfiguration.getName();
      var rest = Duration.between(ClockProvider.now(), lockConfiguration.getLockAtLeastUntil());
      try {
        if (rest.toMillis() > 0) {
          // Only an attach shortens a lease. `minHold` would not follow an extension.
          client.attach(key, token, lease(rest)).detach();
        } else {
          client.release(key, token);
        }
      } catch (LockLostException e) {
        // ShedLock ignores the unlock of a lock that has ended.
      } catch (FairlockException e) {
        throw new LockException(e);
      }
    }

    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration extended) {
      try {
        boolean held = client.renew(extended.getName(), token, extended.getLockAtMostFor());
        return held ? Optional.of(new Grant(extended, token)) : Optional.empty();
      } catch (FairlockException e) {
        throw new LockException(e);
      }
    }
  }
}
