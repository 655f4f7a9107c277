package io.fairlock.spring;

import io.fairlock.FencedLock;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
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
 *
 * <p>{@link AwaitTermination} can postpone the refusals. The lifecycle phase then waits only for
 * the calls that are running when it begins, and {@link #refuseAndDrain} waits for the others.
 */
final class RunningCalls implements SmartLifecycle, ApplicationListener<ContextClosedEvent> {
  /** A {@link System.Logger} would be silent, because a shutdown hook removes its handlers. */
  private static final Log LOG = LogFactory.getLog("io.fairlock");

  private static final Duration POLL_INTERVAL = Duration.ofMillis(20);

  /** The set is weak, because an application may drop a lock of ShedLock and let it expire. */
  private final Set<Call> calls =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  /** The parent of this thread's next call. */
  private final ThreadLocal<@Nullable WeakReference<Call>> current = new InheritableThreadLocal<>();

  /** Represents the shutdown as a parent, from a stop until the next start. */
  private volatile @Nullable Call shutdown;

  private volatile boolean running;
  private volatile boolean refusalsPostponed;

  /** A call on the current thread. Closing it ends the call. */
  final class Call implements AutoCloseable {
    private final Thread thread = Thread.currentThread();
    private final @Nullable WeakReference<Call> parent = current.get();

    /** Describes the call in the log. */
    private final Object subject;

    /** Whether the call had started, and was not waiting for its key, at the last stop. */
    private volatile boolean ranAtStop;

    // This call's monitor guards both, so that an interrupt never reaches the locked method.
    private boolean waiting;
    private boolean cancelled;

    private Call(Object subject) {
      this.subject = subject;
    }

    /** Acquires the lock, or throws {@link IllegalStateException} if a shutdown ends the wait. */
    void acquire(FencedLock lock, Duration maxWait) throws InterruptedException {
      beginWait();
      try {
        lock.lockInterruptibly(maxWait);
      } catch (InterruptedException e) {
        if (isCancelled()) {
          throw logRefusal();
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

    private synchronized void noteStop() {
      ranAtStop = !waiting;
    }

    private boolean mayStart() {
      Call stop = shutdown;
      if (stop == null || refusalsPostponed) {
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

    /** Returns the exception to throw. Spring hides those of scheduled jobs during a shutdown. */
    private IllegalStateException logRefusal() {
      LOG.warn(
          ("did not start %s, because the application is shutting down; to let jobs finish, set"
                  + " await-termination and await-termination-period under"
                  + " spring.task.scheduling.shutdown or spring.task.execution.shutdown")
              .formatted(subject));
      return new IllegalStateException(
          "the locked call was not started, because the application is shutting down");
    }
  }

  /**
   * Notes that this thread starts a call.
   *
   * @param subject describes the call if it is refused
   * @throws IllegalStateException if the shutdown would not wait for the call
   */
  Call begin(Object subject) {
    var call = new Call(subject);
    if (!call.thread.isVirtual()) {
      return call;
    }

    if (!admit(call)) {
      throw call.logRefusal();
    }
    current.set(new WeakReference<>(call));
    return call;
  }

  /** Admits all calls, even after a stop, until {@link #refuseAndDrain}. */
  void postponeRefusals() {
    refusalsPostponed = true;
  }

  /**
   * Starts the postponed refusals, and waits at most {@code timeout} for the remaining calls. Those
   * that ran at the stop have already had that much time.
   */
  void refuseAndDrain(Duration timeout) {
    refusalsPostponed = false;

    Thread stoppingThread = Thread.currentThread();
    long start = System.nanoTime();
    BooleanSupplier timedOut =
        () -> Duration.ofNanos(System.nanoTime() - start).compareTo(timeout) >= 0;
    pollUntil(() -> drain(stoppingThread, call -> !call.ranAtStop) || timedOut.getAsBoolean());
  }

  @Override
  public void start() {
    shutdown = null;
    running = true;
  }

  @Override
  public void stop() {
    shutdown = new Call("the shutdown");
    current.set(new WeakReference<>(shutdown));
    snapshot().forEach(Call::noteStop);
    running = false;
  }

  /** Runs {@code callback} once the calls that this phase waits for have ended. */
  @Override
  public void stop(Runnable callback) {
    stop();

    Thread stoppingThread = Thread.currentThread();
    Predicate<Call> isAwaited = refusalsPostponed ? call -> call.ranAtStop : _ -> true;
    if (drain(stoppingThread, isAwaited)) {
      callback.run();
      return;
    }

    Runnable awaitDrained =
        () -> {
          pollUntil(() -> running || drain(stoppingThread, isAwaited));
          callback.run();
        };
    Thread.ofPlatform().name("fairlock-shutdown").daemon().start(awaitDrained);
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

  private boolean admit(Call call) {
    synchronized (calls) {
      return call.mayStart() && calls.add(call);
    }
  }

  private static void pollUntil(BooleanSupplier condition) {
    try {
      while (!condition.getAsBoolean()) {
        Thread.sleep(POLL_INTERVAL);
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  /** Cancels the waits of calls that may not start, and returns whether no awaited call remains. */
  private boolean drain(Thread stoppingThread, Predicate<Call> isAwaited) {
    for (Call call : snapshot()) {
      if (!call.canFinish(stoppingThread)) {
        calls.remove(call);
      } else if (!call.mayStart()) {
        call.cancelWait();
      }
    }
    return snapshot().stream().noneMatch(isAwaited);
  }

  private List<Call> snapshot() {
    synchronized (calls) {
      return List.copyOf(calls);
    }
  }

  /** {@link System#exit} blocks while the shutdown hooks run, and only the stack reveals it. */
  private static boolean isInSystemExit(Thread thread) {
    return Stream.of(thread.getStackTrace())
        .filter(frame -> frame.getClassName().equals(Runtime.class.getName()))
        .anyMatch(frame -> frame.getMethodName().equals("exit"));
  }
}
