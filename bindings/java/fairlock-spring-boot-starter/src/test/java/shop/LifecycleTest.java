package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.spring.FairlockAutoConfiguration;
import io.fairlock.spring.Locked;
import jakarta.annotation.PostConstruct;
import jakarta.annotation.PreDestroy;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Scope;
import org.springframework.context.event.ContextRefreshedEvent;
import org.springframework.context.event.EventListener;

/**
 * Tests {@link Locked} on the methods that Spring itself calls. Spring calls init and destroy
 * callbacks without the proxy, so they would run unlocked.
 */
@Timeout(120)
class LifecycleTest {
  final Server server = Server.builder().listen("127.0.0.1:0").start();
  final FairlockClient client = FairlockClient.builder().servers(server.address()).build();
  final AnnotationConfigApplicationContext context = new AnnotationConfigApplicationContext();

  /** For each call of a bean's method, whether the key was held. */
  final List<Boolean> lockedInCalls = new ArrayList<>();

  @BeforeEach
  void configure() {
    Runnable recorder = () -> lockedInCalls.add(client.locked("a"));
    context.getBeanFactory().registerSingleton("client", client);
    context.registerBean("recorder", Runnable.class, () -> recorder);
    context.register(FairlockAutoConfiguration.class);
  }

  @AfterEach
  void stop() {
    context.close();
    client.close();
    server.close();
  }

  void start(Class<?> type) {
    context.register(type);
    context.refresh();
  }

  /** Its subclasses run the recorder, which adds an entry to {@link #lockedInCalls}. */
  static class Recording {
    @Autowired Runnable recorder;
  }

  static class Migrates extends Recording {
    @Locked(key = "'a'")
    public void migrate() {
      recorder.run();
    }
  }

  static class Constructs extends Recording {
    @PostConstruct
    @Locked(key = "'a'")
    void migrate() {
      recorder.run();
    }
  }

  static class ConstructsPrivately extends Recording {
    @PostConstruct
    @Locked(key = "'a'")
    private void migrate() {
      recorder.run();
    }
  }

  static class ConstructsUnlocked extends Recording {
    @PostConstruct
    public void migrate() {
      recorder.run();
    }
  }

  interface Migration {
    @Locked(key = "'a'")
    void migrate();
  }

  static class InheritsCallback extends ConstructsUnlocked implements Migration {}

  static class Initializes extends Recording implements InitializingBean {
    @Override
    @Locked(key = "'a'")
    public void afterPropertiesSet() {
      recorder.run();
    }
  }

  static class Flushes extends Recording {
    @PreDestroy
    @Locked(key = "'a'")
    public void flush() {
      recorder.run();
    }
  }

  static class Disposes extends Recording implements DisposableBean {
    @Override
    @Locked(key = "'a'")
    public void destroy() {
      recorder.run();
    }
  }

  static class NamesInitMethod {
    @Bean(initMethod = "migrate")
    Migrates migrates() {
      return new Migrates();
    }
  }

  static class NamesDestroyMethod {
    @Bean(destroyMethod = "migrate")
    Migrates migrates() {
      return new Migrates();
    }
  }

  @ParameterizedTest
  @ValueSource(
      classes = {
        Constructs.class,
        ConstructsPrivately.class,
        InheritsCallback.class,
        Initializes.class,
        Flushes.class,
        Disposes.class,
        NamesInitMethod.class,
        NamesDestroyMethod.class
      })
  void callbackIsRefusedBeforeItRuns(Class<?> type) {
    var error = assertThrows(BeanCreationException.class, () -> start(type));
    String reason = error.getMostSpecificCause().getMessage();
    assertTrue(reason.startsWith("@Locked"), reason);
    assertEquals(List.of(), lockedInCalls);
  }

  static class Listens extends Recording {
    @EventListener(ContextRefreshedEvent.class)
    @Locked(key = "'a'")
    public void migrate() {
      recorder.run();
    }
  }

  @Test
  void listenerLocksAtStartup() {
    start(Listens.class);
    assertEquals(List.of(true), lockedInCalls);
  }

  static class OverloadsCallback extends ConstructsUnlocked {
    @Locked(key = "#key")
    public void migrate(String key) {
      recorder.run();
    }
  }

  @Test
  void overloadOfCallbackIsAllowed() {
    start(OverloadsCallback.class);
    context.getBean(OverloadsCallback.class).migrate("a");

    // The callback ran without the lock, and its overload with it.
    assertEquals(List.of(false, true), lockedInCalls);
  }

  @Scope("prototype")
  static class Prototype extends Flushes {}

  /** Spring does not destroy a prototype. The application calls the method, through the proxy. */
  @Test
  void destroyMethodOfPrototypeIsAllowed() {
    start(Prototype.class);
    context.getBean(Prototype.class).flush();
    assertEquals(List.of(true), lockedInCalls);
  }

  static class Closes extends Recording {
    @Locked(key = "'a'")
    public void close() {
      recorder.run();
    }
  }

  static class InfersDestroyMethod {
    @Bean
    Closes closes() {
      return new Closes();
    }
  }

  /**
   * Spring infers a destroy method from the name {@code close}. The application has not declared it
   * as a callback, and its own calls are locked.
   */
  @Test
  void inferredDestroyMethodIsAllowed() {
    start(InfersDestroyMethod.class);
    context.getBean(Closes.class).close();
    assertEquals(List.of(true), lockedInCalls);
  }
}
