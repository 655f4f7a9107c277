package io.fairlock;

import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/**
 * A leader election. The leader holds an exclusive lock, and the other candidates wait in its
 * queue. Calls fail like those of {@link FairlockClient}. See "Elections" in docs/semantics.md.
 *
 * <pre>{@code
 * try (LockHandle leadership = client.election("scheduler").campaign("10.0.0.5:80")) {
 *   while (leadership.isHeld()) {
 *     scheduleJobs(leadership.token());
 *   }
 * }
 * }</pre>
 */
public final class Election {
  private final Calls calls;
  private final Bytes key;

  Election(Calls calls, Bytes key) {
    this.calls = calls;
    this.key = Objects.requireNonNull(key);
  }

  /**
   * Waits to become the leader, and then publishes {@code value}, of up to 512 bytes. Without a
   * wait limit, the campaign outlasts any outage. The leadership is renewed automatically,
   * regardless of {@link LockOptions#lease} and {@link LockOptions#keepAlive}.
   *
   * <p>Closing the client reports the leadership as lost, so that the leader's loop ends. The key
   * stays held until the handle is closed.
   *
   * @throws InterruptedException if the thread is interrupted, which withdraws the candidacy
   */
  public LockHandle campaign(String value) throws InterruptedException {
    return campaign(value, LockOptions.defaults());
  }

  /** Like {@link #campaign(String)}. The lease bounds how long a crashed leader goes unreplaced. */
  public LockHandle campaign(String value, LockOptions options) throws InterruptedException {
    return calls.campaign(key, Bytes.of(value), options).await();
  }

  /** The asynchronous form of {@link #campaign(String)}. See {@link AsyncClient}. */
  public CompletableFuture<LockHandle> campaignAsync(String value) {
    return campaignAsync(value, LockOptions.defaults());
  }

  /** The asynchronous form of {@link #campaign(String, LockOptions)}. */
  public CompletableFuture<LockHandle> campaignAsync(String value, LockOptions options) {
    return calls.campaign(key, Bytes.of(value), options).start();
  }

  /**
   * Returns a reentrant lock that campaigns with {@code value}, for a framework that elects its
   * leader with a {@link java.util.concurrent.locks.Lock}. Unlocking it resigns. The server does
   * not report a leader as a stuck lock, however long the other candidates retry.
   *
   * <p>Always unlock, even if {@link FencedLock#isHeldByCurrentThread} is false. Closing the client
   * reports the leadership as lost, but the key stays held and renewed until the thread unlocks it.
   *
   * <p>Frameworks may discard errors, so {@code tryLock(time, unit)} also logs the first of
   * consecutive failures as a warning.
   *
   * <p>The options must not limit the wait. This call does not contact a server.
   */
  public FencedLock asLock(String value, LockOptions options) {
    return new FencedLock(calls, key, Bytes.of(value), options);
  }

  /** Returns the current leader, if any. */
  public Optional<Leader> leader() {
    return calls.leader(key).join();
  }

  /** The asynchronous form of {@link #leader}. */
  public CompletableFuture<Optional<Leader>> leaderAsync() {
    return calls.leader(key).start();
  }

  /** Returns an observer of the leader, without contacting a server. */
  public Observer observe() {
    return new Observer();
  }

  /**
   * Follows the changes of the leader. An observer holds no resources between calls. Its calls must
   * not overlap.
   *
   * <pre>{@code
   * Election.Observer observer = election.observe();
   * while (true) {
   *   observer.next().ifPresent(leader -> routeTo(leader.value()));
   * }
   * }</pre>
   */
  public final class Observer {
    /**
     * Creates the next call. Until the caller has received a result, that call queries the leader.
     * Afterwards, it waits for the leader to differ from the last result.
     */
    private volatile Supplier<Call<Optional<Leader>>> nextCall = () -> calls.leader(key);

    /** The future of the last {@link #nextAsync}, until {@link #consumeLastFuture} takes it. */
    private volatile @Nullable CompletableFuture<Optional<Leader>> lastFuture;

    private Observer() {}

    /**
     * Returns the current leader, if any, on the first call. Later calls wait for a change, through
     * failovers and outages. Leaders that come and go between two calls are skipped.
     *
     * @throws InterruptedException if the thread is interrupted; the observer remains usable
     */
    public Optional<Leader> next() throws InterruptedException {
      consumeLastFuture();

      Optional<Leader> leader = nextCall.get().await();
      markDelivered(leader);
      return leader;
    }

    /** The asynchronous form of {@link #next}. */
    public CompletableFuture<Optional<Leader>> nextAsync() {
      consumeLastFuture();

      CompletableFuture<Optional<Leader>> next = nextCall.get().start();
      lastFuture = next;
      return next;
    }

    /**
     * Marks the result of the last {@link #nextAsync} as delivered, if its future has completed
     * with one. If that future failed or was cancelled, the caller has received nothing, so the
     * next call asks for the same result again.
     */
    private void consumeLastFuture() {
      CompletableFuture<Optional<Leader>> previous = lastFuture;
      lastFuture = null;

      if (previous != null && previous.isDone() && !previous.isCompletedExceptionally()) {
        // The caller may have completed the future with null, as with completeOnTimeout.
        Optional<Leader> delivered = previous.join();
        if (delivered != null) {
          markDelivered(delivered);
        }
      }
    }

    /** Records that the caller has received {@code leader}, so the next call waits for a change. */
    private void markDelivered(Optional<Leader> leader) {
      nextCall = () -> calls.leaderChanged(key, leader);
    }
  }
}
