package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.programs.ClosedClient;
import io.fairlock.programs.CommonPool;
import io.fairlock.programs.SafepointPause;
import io.fairlock.programs.ThreadLimit;
import io.fairlock.programs.VirtualThreads;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledOnOs;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** How the client works with the JVM's threads: native calls, pauses, carriers and limits. */
class JvmThreadsIT extends ChildJvmFixture {
  /** A thread that stayed in native code would delay the exit of the JVM. */
  @Test
  void closedClientLeavesNoThreadInNativeCode() throws Exception {
    assertEquals("waiting in Java\n", finish(start(ClosedClient.class)));
  }

  @Test
  void oneSecondLeaseSurvivesASafepointPause() throws Exception {
    // Without polls in counted loops, a collection waits for the loop, and all threads wait too.
    Process paused =
        start(
            SafepointPause.class,
            "-XX:-UseCountedLoopSafepoints",
            "-XX:-TieredCompilation",
            "-Xbatch",
            "-XX:CompileCommand=quiet",
            "-XX:CompileOnly=" + SafepointPause.class.getName() + "::spin");
    assertEquals("held after a pause of over 3 s\n", finish(paused));
  }

  @Test
  void tenThousandVirtualThreadsWaitOnOneCarrier() throws Exception {
    Process waiters =
        start(
            VirtualThreads.class,
            "-XX:TieredStopAtLevel=1",
            "-Djdk.virtualThreadScheduler.parallelism=1",
            "-Djdk.virtualThreadScheduler.maxPoolSize=1");

    // The program prints how many of its threads got the lock. On a slow machine, the client also
    // warns of a long wait for its own lock.
    String output = finish(waiters);
    assertTrue(output.lines().anyMatch("10000"::equals), output);
  }

  @Test
  void waitersInTheCommonPoolUseHalfOfItsSpares() throws Exception {
    Process waiters =
        start(
            CommonPool.class,
            "-Djava.util.concurrent.ForkJoinPool.common.parallelism=1",
            "-Djava.util.concurrent.ForkJoinPool.common.maximumSpares=4");

    // On a slow machine, the client also warns of a long wait for its own lock.
    String output = finish(waiters);
    assertTrue(output.contains("the holder's task ran\n"), output);
    assertTrue(output.contains("waiters: 3\n"), output);
    assertTrue(output.contains("interrupted: true\n"), output);
  }

  @Test
  void waiterDoesNotEnlargeTheApplicationsPool() throws Exception {
    try (var pool = new ForkJoinPool(1);
        var held = other.lock("k")) {
      // This wait is longer than the 100 ms after which the common pool would get a spare.
      var waiter = pool.submit(() -> client.reentrantLock("k").tryLock(500, TimeUnit.MILLISECONDS));
      await(waiter::isDone);

      assertEquals(false, waiter.get());
      assertEquals(1, pool.getPoolSize());
    }
  }

  /**
   * With {@code firstCall}, the JVM runs out of threads before the first client is built.
   * Otherwise, it does so while a connected client has callbacks to run.
   */
  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  @EnabledOnOs(OS.LINUX)
  void clientRecoversFromTheThreadLimit(boolean firstCall) throws Exception {
    // A stack must exceed ThreadLimit.HEADROOM_BYTES (900 MiB), so that no thread can start. The
    // JVM would log each thread that it fails to start.
    Process limited =
        start(ThreadLimit.class, "-DfirstCall=" + firstCall, "-Xss1g", "-Xlog:disable");
    assertEquals("", finish(limited));
  }
}
