package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static io.fairlock.spring.Applications.await;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.shedlock.FairlockLockProvider;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;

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

  static class OwnProvider {
    @Bean
    LockProvider lockProvider(FairlockClient client) {
      return new FairlockLockProvider(client);
    }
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
  void waitsForACallThatWaitsForItsKey() throws Exception {
    Jobs jobs = start();
    Thread closing;
    try (var held = other.lock("job")) {
      Thread.startVirtualThread(() -> jobs.run("job", this::work));
      await(() -> other.waiters("job").count() == 1);
      closing = beginClose();
    }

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
  void ignoresACallThatStartsDuringTheShutdown() throws Exception {
    Jobs jobs = start();
    Thread.startVirtualThread(() -> jobs.run("job", this::work));
    started.get();
    Thread closing = beginClose();

    try (var held = other.lock("later")) {
      CompletableFuture.runAsync(() -> jobs.run("later", () -> {}), Thread::startVirtualThread);
      await(() -> other.waiters("later").count() == 1);

      assertFinishesBeforeClose(closing);
    }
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
