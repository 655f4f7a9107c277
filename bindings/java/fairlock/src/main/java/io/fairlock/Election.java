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
   * wait limit, the campaign outlasts any outage. The leadership is always renewed.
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
   * <p>Always unlock, even if {@link FencedLock#isHeldByCurrentThread} is false: after the client
   * has closed, the leadership is reported as lost, but is renewed until then.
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
   * Follows the leader. It holds no resources between calls, which must not overlap.
   *
   * <pre>{@code
   * Election.Observer observer = election.observe();
   * while (true) {
   *   observer.next().ifPresent(leader -> routeTo(leader.value()));
   * }
   * }</pre>
   */
  public final class Observer {
    /** Creates the next call: a query at first, and then a wait for the last result to change. */
    private volatile Supplier<Call<Optional<Leader>>> nextCall = () -> calls.leader(key);

    /** The last asynchronous call. Its result counts only if it was not cancelled. */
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

    /** Creates the next call, after taking note of the result of the last asynchronous one. */
    private void consumeLastFuture() {
      CompletableFuture<Optional<Leader>> previous = lastFuture;
      lastFuture = null;

      if (previous != null && previous.isDone() && !previous.isCompletedExceptionally()) {
        // The caller may have completed it with null, as with completeOnTimeout.
        Optional<Leader> delivered = previous.join();
        if (delivered != null) {
          markDelivered(delivered);
        }
      }
    }

    private void markDelivered(Optional<Leader> leader) {
      nextCall = () -> calls.leaderChanged(key, leader);
    }
  }
}
