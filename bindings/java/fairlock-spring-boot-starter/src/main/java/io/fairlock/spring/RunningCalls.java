package io.fairlock.spring;

import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import org.springframework.context.SmartLifecycle;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;

/**
 * Makes a graceful shutdown wait for the {@link Locked} calls and ShedLock tasks on virtual
 * threads, including calls that still wait for their key.
 *
 * <p>Spring waits for the tasks of its thread pools, but not for those on virtual threads. This
 * bean stops in the phase of those pools, and so shares their time limit. It ignores platform
 * threads, because one outside those pools may run until a bean's destroy method ends it.
 */
final class RunningCalls implements SmartLifecycle {
  private static final Duration POLL_INTERVAL = Duration.ofMillis(20);

  /** The set is weak, because an application may drop a lock of ShedLock and let it expire. */
  private final Set<Call> calls =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  private volatile boolean running;

  private static final class Call {
    final Thread thread = Thread.currentThread();
  }

  /** Notes that this thread starts a call, and returns the action that ends the call. */
  Runnable begin() {
    if (!Thread.currentThread().isVirtual()) {
      return () -> {};
    }

    var call = new Call();
    calls.add(call);
    return () -> calls.remove(call);
  }

  @Override
  public void start() {
    running = true;
  }

  @Override
  public void stop() {
    running = false;
  }

  /**
   * Runs {@code callback} once the current calls have ended. Later calls do not count, or a loop of
   * them would use up the time limit. Nor does a call that is itself closing the context.
   */
  @Override
  public void stop(Runnable callback) {
    stop();

    List<Call> awaited;
    synchronized (calls) {
      awaited = calls.stream().filter(call -> call.thread != Thread.currentThread()).toList();
    }

    if (awaited.isEmpty()) {
      callback.run();
    } else {
      Thread.ofPlatform().name("fairlock-shutdown").daemon().start(() -> await(awaited, callback));
    }
  }

  @Override
  public boolean isRunning() {
    return running;
  }

  /** Spring pauses the cached contexts of tests. Their calls can go on, so they need no wait. */
  @Override
  public boolean isPauseable() {
    return false;
  }

  @Override
  public int getPhase() {
    return ExecutorConfigurationSupport.DEFAULT_PHASE;
  }

  private void await(List<Call> awaited, Runnable callback) {
    try {
      for (Call call : awaited) {
        // A task of ShedLock that never unlocks ends with its thread.
        while (calls.contains(call) && call.thread.isAlive()) {
          call.thread.join(POLL_INTERVAL);
        }
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
    callback.run();
  }
}
