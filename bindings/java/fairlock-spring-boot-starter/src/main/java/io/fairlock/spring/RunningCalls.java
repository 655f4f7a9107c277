package io.fairlock.spring;

import io.fairlock.FencedLock;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;
import org.springframework.context.ApplicationListener;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;

/**
 * Makes a graceful shutdown wait for the {@link Locked} calls and ShedLock tasks that are running
 * on virtual threads, and refuses those that have yet to start.
 *
 * <p>Spring waits for the tasks of its thread pools, but not for those on virtual threads. This
 * bean stops in the phase of those pools, and so shares their time limit. It ignores platform
 * threads, because one outside those pools may run until a bean's destroy method ends it.
 *
 * <p>A call may still start if its parent is running, because the parent may need it to finish. The
 * parent is the enclosing call on the same thread, or the call that created the thread. The
 * shutdown itself is the parent of the calls from destroy methods.
 */
final class RunningCalls implements SmartLifecycle, ApplicationListener<ContextClosedEvent> {
  private static final Duration POLL_INTERVAL = Duration.ofMillis(20);

  /** The set is weak, because an application may drop a lock of ShedLock and let it expire. */
  private final Set<Call> calls =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  /** The parent of this thread's next call. */
  private final ThreadLocal<@Nullable WeakReference<Call>> current = new InheritableThreadLocal<>();

  /** Represents the shutdown as a parent, from a stop until the next start. */
  private volatile @Nullable Call shutdown;

  private volatile boolean running;

  /** A call on the current thread. Closing it ends the call. */
  final class Call implements AutoCloseable {
    private final Thread thread = Thread.currentThread();
    private final @Nullable WeakReference<Call> parent = current.get();

    // This call's monitor guards both, so that an interrupt never reaches the locked method.
    private boolean waiting;
    private boolean cancelled;

    /** Acquires the lock, or throws {@link IllegalStateException} if a shutdown ends the wait. */
    void acquire(FencedLock lock, Duration maxWait) throws InterruptedException {
      beginWait();
      try {
        lock.lockInterruptibly(maxWait);
      } catch (InterruptedException e) {
        if (isCancelled()) {
          throw refusal();
        }
        throw e;
      } finally {
        endWait();
      }
    }

    @Override
    public void close() {
      if (!thread.isVirtual()) {
        return;
      }

      calls.remove(this);
      if (thread == Thread.currentThread()) {
        current.set(parent);
      }
    }

    private synchronized void beginWait() {
      waiting = true;
    }

    /** If the grant arrived before the interrupt, the call runs and the shutdown waits for it. */
    private synchronized void endWait() {
      waiting = false;
      if (cancelled) {
        Thread.interrupted();
      }
    }

    private synchronized void cancelWait() {
      if (waiting && !cancelled) {
        cancelled = true;
        thread.interrupt();
      }
    }

    private synchronized boolean isCancelled() {
      return cancelled;
    }

    private boolean mayStart() {
      Call stop = shutdown;
      if (stop == null) {
        return true;
      }

      Call caller = parent == null ? null : parent.get();
      return caller == stop || calls.contains(caller);
    }

    /**
     * Returns false for a task of ShedLock whose thread has ended without unlocking, and for a call
     * that is itself waiting for the shutdown.
     */
    private boolean canFinish(Thread stoppingThread) {
      return thread != stoppingThread && thread.isAlive() && !isInSystemExit(thread);
    }
  }

  /**
   * Notes that this thread starts a call.
   *
   * @throws IllegalStateException if the shutdown would not wait for the call
   */
  Call begin() {
    var call = new Call();
    if (!call.thread.isVirtual()) {
      return call;
    }

    synchronized (calls) {
      if (!call.mayStart()) {
        throw refusal();
      }
      calls.add(call);
    }
    current.set(new WeakReference<>(call));
    return call;
  }

  @Override
  public void start() {
    shutdown = null;
    running = true;
  }

  @Override
  public void stop() {
    shutdown = new Call();
    current.set(new WeakReference<>(shutdown));
    running = false;
  }

  /** Runs {@code callback} once no call is running. */
  @Override
  public void stop(Runnable callback) {
    stop();

    Thread stoppingThread = Thread.currentThread();
    if (drain(stoppingThread)) {
      callback.run();
    } else {
      Thread.ofPlatform()
          .name("fairlock-shutdown")
          .daemon()
          .start(() -> awaitDrained(stoppingThread, callback));
    }
  }

  /** Admits the calls of destroy methods if another thread has already stopped the context. */
  @Override
  public void onApplicationEvent(ContextClosedEvent event) {
    Call stop = shutdown;
    if (stop != null) {
      current.set(new WeakReference<>(stop));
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

  private void awaitDrained(Thread stoppingThread, Runnable callback) {
    try {
      while (!running && !drain(stoppingThread)) {
        Thread.sleep(POLL_INTERVAL);
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
    callback.run();
  }

  /** Cancels the waits of calls that may not start, and returns whether no call remains. */
  private boolean drain(Thread stoppingThread) {
    List<Call> snapshot;
    synchronized (calls) {
      snapshot = List.copyOf(calls);
    }

    for (Call call : snapshot) {
      if (!call.canFinish(stoppingThread)) {
        calls.remove(call);
      } else if (!call.mayStart()) {
        call.cancelWait();
      }
    }
    return calls.isEmpty();
  }

  /** {@link System#exit} blocks while the shutdown hooks run, and only the stack reveals it. */
  private static boolean isInSystemExit(Thread thread) {
    return Stream.of(thread.getStackTrace())
        .filter(frame -> frame.getClassName().equals(Runtime.class.getName()))
        .anyMatch(frame -> frame.getMethodName().equals("exit"));
  }

  private static IllegalStateException refusal() {
    return new IllegalStateException(
        "the locked call was not started, because the application is shutting down");
  }
}
