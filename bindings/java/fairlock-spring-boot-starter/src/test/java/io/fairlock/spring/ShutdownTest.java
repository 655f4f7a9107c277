package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static io.fairlock.spring.Applications.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.shedlock.FairlockLockProvider;
import jakarta.annotation.PreDestroy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.scheduling.annotation.EnableScheduling;

/**
 * Tests for which work a graceful shutdown waits. Spring's time limit is longer than the timeout of
 * the tests, so a test fails if the shutdown waits for work that does not end.
 */
@Timeout(120)
class ShutdownTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  final FairlockClient other = FairlockClient.builder().servers(server.address()).build();

  final CompletableFuture<Void> started = new CompletableFuture<>();
  final CompletableFuture<Void> mayFinish = new CompletableFuture<>();
  final CompletableFuture<Void> finished = new CompletableFuture<>();

  ConfigurableApplicationContext context;

  static class Jobs {
    @Locked(key = "#key")
    public void run(String key, Runnable body) {
      body.run();
    }
  }

  static class Flusher {
    final AtomicInteger flushes = new AtomicInteger();
    @Autowired Jobs jobs;

    /** Makes Spring close the client after this bean. */
    @Autowired FairlockClient client;

    @PreDestroy
    void flush() {
      jobs.run("job", flushes::incrementAndGet);
      onVirtualThread(() -> jobs.run("job", flushes::incrementAndGet)).join();
    }
  }

  static class OwnProvider {
    @Bean
    LockProvider lockProvider(FairlockClient client) {
      return new FairlockLockProvider(client);
    }
  }

  /** Makes Spring create its executors before the client, and so destroy them after it. */
  @EnableScheduling
  static class EarlyExecutors {
    @Autowired List<SimpleAsyncTaskExecutor> executors;
  }

  @AfterEach
  void endWork() {
    mayFinish.complete(null);
  }

  @Test
  void waitsForALockedMethodOnAVirtualThread() throws Exception {
    Jobs jobs = start();
    Thread.startVirtualThread(() -> jobs.run("job", this::work));
    started.get();

    assertFinishesBeforeClose(beginClose());
  }

  @Test
  void refusesACallThatWaitsForItsKey() throws Exception {
    Jobs jobs = start();
    try (var held = other.lock("job")) {
      var call = onVirtualThread(() -> jobs.run("job", this::work));
      await(() -> other.waiters("job").count() == 1);

      context.close();
      assertRefused(call);
    }
  }

  @Test
  void refusesACallThatIsQueuedBehindARunningOne() throws Exception {
    Jobs jobs = start();
    Thread.startVirtualThread(() -> jobs.run("job", this::work));
    started.get();
    var queued = onVirtualThread(() -> jobs.run("job", () -> {}));
    await(() -> other.waiters("job").count() == 1);

    Thread closing = beginClose();
    assertRefused(queued);
    assertFinishesBeforeClose(closing);
  }

  @ParameterizedTest
  @ValueSource(classes = {Jobs.class, OwnProvider.class})
  void waitsForAShedLockTaskOnAVirtualThread(Class<?> source) throws Exception {
    start(source);
    var executor = new DefaultLockingTaskExecutor(context.getBean(LockProvider.class));
    Thread.startVirtualThread(() -> executor.executeWithLock((Runnable) this::work, job()));
    started.get();

    assertFinishesBeforeClose(beginClose());
  }

  @Test
  void ignoresAShedLockLockThatIsLeftToExpire() throws Exception {
    start();
    Thread.startVirtualThread(() -> context.getBean(LockProvider.class).lock(job())).join();

    context.close();
    assertTrue(other.locked("job"));
  }

  /** A leader's loop may run until a destroy method ends it. */
  @Test
  void ignoresAPlatformThread() throws Exception {
    Jobs jobs = start();
    Thread.ofPlatform().daemon().start(() -> jobs.run("job", this::awaitPermission));
    started.get();

    context.close();
    assertTrue(other.locked("job"));
  }

  @Test
  void ignoresTheCallThatClosesTheContext() throws Exception {
    Jobs jobs = start();
    Thread.startVirtualThread(() -> jobs.run("job", context::close)).join();

    assertFalse(context.isActive());
    assertFalse(other.locked("job"));
  }

  @Test
  void refusesTheNextCallOfALoop() throws Exception {
    Jobs jobs = start();
    var loop =
        onVirtualThread(() -> {
          jobs.run("job", this::work);
          jobs.run("next", () -> {});
        });
    started.get();

    assertFinishesBeforeClose(beginClose());
    assertRefused(loop);
  }

  @Test
  void refusesAShedLockTaskAfterTheStop() {
    start();
    LockProvider provider = context.getBean(LockProvider.class);
    onVirtualThread(context::stop).join();

    assertRefused(onVirtualThread(() -> provider.lock(job())));
    context.close();
  }

  @Test
  void runningCallMayMakeFurtherCalls() throws Exception {
    Jobs jobs = start();
    Runnable body =
        () -> {
          awaitPermission();
          jobs.run("nested", () -> {});
          onVirtualThread(() -> jobs.run("forked", this::work)).join();
        };
    Thread.startVirtualThread(() -> jobs.run("job", body));
    started.get();

    assertFinishesBeforeClose(beginClose());
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void destroyMethodMayMakeCalls(boolean stopFirst) {
    start(Flusher.class);
    Flusher flusher = context.getBean(Flusher.class);
    if (stopFirst) {
      onVirtualThread(context::stop).join();
    }

    onVirtualThread(context::close).join();
    assertEquals(2, flusher.flushes.get());
  }

  @Test
  void restartAdmitsCallsAgain() {
    Jobs jobs = start();
    onVirtualThread(context::stop).join();
    context.start();

    onVirtualThread(() -> jobs.run("job", () -> finished.complete(null))).join();
    assertTrue(finished.isDone());
    context.close();
  }

  @ParameterizedTest
  @CsvSource({"scheduling, taskScheduler", "execution, applicationTaskExecutor"})
  void awaitedJobMayMakeCalls(String kind, String executorName) throws Exception {
    Jobs jobs = startAwaiting(kind);
    var executor = context.getBean(executorName, SimpleAsyncTaskExecutor.class);
    LockProvider provider = context.getBean(LockProvider.class);
    var job =
        executor.submit(() -> {
          awaitPermission();
          jobs.run("job", () -> {});
          onVirtualThread(() -> jobs.run("forked", () -> {})).join();
          provider.lock(job()).orElseThrow().unlock();
        });
    started.get();

    // The job continues once Spring has stopped the lifecycles, and waits for the executor.
    Thread closing = beginClose();
    await(() -> !executor.isActive());
    mayFinish.complete(null);

    job.get();
    closing.join();
  }

  @Test
  void awaitedJobKeepsWaitingForItsKey() throws Exception {
    Jobs jobs = startAwaiting("scheduling");
    var scheduler = context.getBean("taskScheduler", SimpleAsyncTaskExecutor.class);
    var held = other.lock("job");
    var job = scheduler.submit(() -> jobs.run("job", () -> {}));
    await(() -> other.waiters("job").count() == 1);

    Thread closing = beginClose();
    await(() -> !scheduler.isActive());
    held.close();

    job.get();
    closing.join();
  }

  /** Spring does not wait for this thread, so the exit would end its call with the key held. */
  @Test
  void otherCallsFinishOrAreRefusedAfterTheAwaitedJobs() throws Exception {
    Jobs jobs = startAwaiting("scheduling");
    var scheduler = context.getBean("taskScheduler", SimpleAsyncTaskExecutor.class);
    scheduler.execute(started::join);
    Thread closing = beginClose();
    await(() -> !scheduler.isActive());

    // Two calls are admitted during Spring's wait. The one that gets its key ends that wait.
    try (var held = other.lock("busy")) {
      var waiting = onVirtualThread(() -> jobs.run("busy", () -> {}));
      await(() -> waiting.isDone() || other.waiters("busy").count() == 1);
      assertFalse(waiting.isDone());
      var loop =
          onVirtualThread(() -> {
            jobs.run("job", this::work);
            jobs.run("next", () -> {});
          });

      assertRefused(waiting);
      assertFinishesBeforeClose(closing);
      assertRefused(loop);
    }
  }

  @Test
  void runningCallFinishesBeforeSpringAwaitsItsJobs() throws Exception {
    Jobs jobs = startAwaiting("scheduling");
    var scheduler = context.getBean("taskScheduler", SimpleAsyncTaskExecutor.class);
    Thread.startVirtualThread(() -> jobs.run("job", this::work));
    started.get();

    // No bean has been destroyed yet.
    Thread closing = beginClose();
    assertTrue(scheduler.isActive());
    assertFinishesBeforeClose(closing);
  }

  /** Runs in another JVM. */
  static class Exit {
    public static void main(String[] arguments) {
      var context =
          application(arguments[0], "spring.lifecycle.timeout-per-shutdown-phase=10m")
              .sources(Jobs.class)
              .run();
      onVirtualThread(() -> context.getBean(Jobs.class).run("job", () -> System.exit(3))).join();
    }
  }

  @Test
  void ignoresACallThatExitsTheJvm(@TempDir Path directory) throws Exception {
    assertEquals(3, runJvm(Exit.class, directory.resolve("output")));
  }

  /** Runs in another JVM. Two calls are refused while the shutdown waits for a third. */
  static class Refusals {
    public static void main(String[] arguments) throws InterruptedException {
      var context =
          application(arguments[0], "logging.level.io.fairlock=warn").sources(Jobs.class).run();
      var jobs = context.getBean(Jobs.class);
      var client = context.getBean(FairlockClient.class);
      var provider = context.getBean(LockProvider.class);

      var refused = new CompletableFuture<Void>();
      Thread.startVirtualThread(() -> jobs.run("busy", refused::join));
      await(() -> client.locked("busy"));

      onVirtualThread(() -> jobs.run("busy", () -> {}))
          .exceptionallyCompose(_ -> onVirtualThread(() -> provider.lock(job())))
          .whenComplete((_, _) -> refused.complete(null));
      await(() -> client.waiters("busy").count() == 1);
      System.exit(0);
    }
  }

  /** This needs a real exit, because java.util.logging drops its handlers in a shutdown hook. */
  @Test
  void logsEveryRefusal(@TempDir Path directory) throws Exception {
    Path output = directory.resolve("output");
    assertEquals(0, runJvm(Refusals.class, output));

    String log = Files.readString(output);
    List<String> warnings = log.lines().filter(line -> line.contains("shutting down")).toList();
    assertEquals(2, warnings.size(), log);
    assertTrue(warnings.get(0).contains("Jobs.run"), log);
    assertTrue(warnings.get(1).contains("ShedLock"), log);
  }

  /** Runs a program with the server's address as its argument, and returns its exit status. */
  int runJvm(Class<?> program, Path output) throws Exception {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    String classPath = System.getProperty("java.class.path");
    var command =
        new ProcessBuilder(
            java, "-XX:TieredStopAtLevel=1", "-cp", classPath, program.getName(), server.address());
    Process process = command.redirectErrorStream(true).redirectOutput(output.toFile()).start();
    try {
      return process.waitFor();
    } finally {
      process.destroyForcibly();
    }
  }

  static CompletableFuture<Void> onVirtualThread(Runnable action) {
    return CompletableFuture.runAsync(action, Thread::startVirtualThread);
  }

  static void assertRefused(CompletableFuture<Void> call) {
    String message = assertThrows(ExecutionException.class, call::get).getCause().getMessage();
    assertTrue(message.endsWith("the application is shutting down"), message);
  }

  Jobs start(Class<?>... sources) {
    context =
        application(server.address(), "spring.lifecycle.timeout-per-shutdown-phase=10m")
            .sources(Jobs.class)
            .sources(sources)
            .registerShutdownHook(false)
            .run();
    return context.getBean(Jobs.class);
  }

  /** Starts an application in which Spring awaits the jobs of "scheduling" or "execution". */
  Jobs startAwaiting(String kind) {
    context =
        application(
                server.address(),
                "spring.lifecycle.timeout-per-shutdown-phase=10m",
                "spring.threads.virtual.enabled=true",
                "spring.task." + kind + ".shutdown.await-termination=true",
                "spring.task." + kind + ".shutdown.await-termination-period=10m")
            .sources(EarlyExecutors.class, Jobs.class)
            .registerShutdownHook(false)
            .run();
    return context.getBean(Jobs.class);
  }

  static LockConfiguration job() {
    return new LockConfiguration(Instant.now(), "job", Duration.ofHours(1), Duration.ZERO);
  }

  void awaitPermission() {
    started.complete(null);
    mayFinish.join();
  }

  void work() {
    awaitPermission();

    // This throws if the context has been closed.
    context.getBean(FairlockClient.class).status();
    finished.complete(null);
  }

  /** Closes the context on a new thread, and returns once that waits for a lifecycle or ends. */
  Thread beginClose() throws InterruptedException {
    RunningCalls calls = context.getBean(RunningCalls.class);
    Thread closing = Thread.ofPlatform().daemon().start(context::close);
    await(() -> !calls.isRunning());
    await(() -> closing.getState() == Thread.State.TIMED_WAITING || !closing.isAlive());
    return closing;
  }

  void assertFinishesBeforeClose(Thread closing) throws InterruptedException {
    mayFinish.complete(null);
    closing.join();

    assertTrue(finished.isDone());
    assertFalse(other.locked("job"));
  }
}
