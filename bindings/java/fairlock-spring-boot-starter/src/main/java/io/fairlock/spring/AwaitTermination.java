package io.fairlock.spring;

import io.fairlock.FairlockClient;
import java.time.Duration;
import java.util.List;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.boot.autoconfigure.context.LifecycleProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationListener;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;

/**
 * Lets jobs take locks while Spring Boot's {@code await-termination} makes a shutdown wait for
 * them.
 *
 * <p>Spring waits for those jobs when it destroys their executor, which is after the lifecycle
 * phase of {@link RunningCalls}. An executor does not reveal its threads, and a job may start
 * further ones, so all calls are admitted until this bean is destroyed. That happens after the
 * executors have been destroyed, and before the client is closed.
 */
final class AwaitTermination implements ApplicationListener<ContextClosedEvent>, DisposableBean {
  private static final List<String> PROPERTIES =
      List.of(
          "spring.task.execution.shutdown.await-termination",
          "spring.task.scheduling.shutdown.await-termination");

  private final ConfigurableApplicationContext context;
  private final RunningCalls runningCalls;

  /** Whether the context is closing, and Spring waits for jobs. */
  private volatile boolean awaiting;

  AwaitTermination(ConfigurableApplicationContext context, RunningCalls runningCalls) {
    this.context = context;
    this.runningCalls = runningCalls;
  }

  @Override
  public void onApplicationEvent(ContextClosedEvent event) {
    // A context also receives the events of its children.
    if (event.getApplicationContext() != context || !isEnabled()) {
      return;
    }

    awaiting = true;
    runningCalls.postponeRefusals();

    destroyInOrder(SimpleAsyncTaskExecutor.class, AwaitTermination.class);
    destroyInOrder(ExecutorConfigurationSupport.class, AwaitTermination.class);
    destroyInOrder(AwaitTermination.class, FairlockClient.class);
  }

  @Override
  public void destroy() {
    if (awaiting) {
      runningCalls.refuseAndDrain(timeoutPerPhase());
    }
  }

  private boolean isEnabled() {
    Binder binder = Binder.get(context.getEnvironment());
    return PROPERTIES.stream().anyMatch(name -> binder.bind(name, Boolean.class).orElse(false));
  }

  private Duration timeoutPerPhase() {
    return Binder.get(context.getEnvironment())
        .bindOrCreate("spring.lifecycle", LifecycleProperties.class)
        .getTimeoutPerShutdownPhase();
  }

  /** Makes Spring destroy all beans of type {@code first} before those of type {@code second}. */
  private void destroyInOrder(Class<?> first, Class<?> second) {
    for (String dependent : singletonNames(first)) {
      for (String dependency : singletonNames(second)) {
        context.getBeanFactory().registerDependentBean(dependency, dependent);
      }
    }
  }

  private String[] singletonNames(Class<?> type) {
    boolean includeNonSingletons = false;
    boolean allowEagerInit = false;
    return context.getBeanNamesForType(type, includeNonSingletons, allowEagerInit);
  }
}
