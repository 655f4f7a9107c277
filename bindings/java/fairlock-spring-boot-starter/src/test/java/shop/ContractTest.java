package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.spring.FairlockAutoConfiguration;
import io.fairlock.spring.Locked;
import jakarta.annotation.PostConstruct;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Predicate;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.Timeout;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.event.ContextRefreshedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Puts {@link Locked} and {@link Transactional} on the same declarations. Wherever a transaction
 * opens, the lock must be held, unless the starter throws.
 */
@Timeout(120)
class ContractTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  final FairlockClient client = FairlockClient.builder().servers(server.address()).build();

  /** Whether a method ran with the lock and in a transaction, or its bean was refused. */
  enum Outcome {
    BOTH,
    ONLY_LOCK,
    ONLY_TRANSACTION,
    NEITHER,
    REFUSED
  }

  /**
   * A bean with one placement of the annotations.
   *
   * @param call calls the annotated method of the bean
   * @param expected the allowed outcomes, which keep a case from passing merely because it opens no
   *     transaction
   */
  record Case(Class<?> type, Consumer<Object> call, Set<Outcome> expected) {
    Case(Class<?> type, Consumer<Object> call, Outcome... expected) {
      this(type, call, Set.of(expected));
    }
  }

  @SuppressWarnings("unchecked")
  static List<Case> cases() throws Exception {
    Consumer<Object> work = bean -> ((Work) bean).work();
    Consumer<Object> annotatedWork = bean -> ((AnnotatedWork) bean).work();
    Consumer<Object> handle = bean -> ((Handler<Long>) bean).handle(1L);
    Consumer<Object> accept = bean -> ((Consumer<Long>) bean).accept(1L);
    Consumer<Object> test = bean -> ((Predicate<Long>) bean).test(1L);
    Consumer<Object> calledBySpring = bean -> {};

    return List.of(
        new Case(OnClassMethod.class, work, Outcome.BOTH),
        new Case(OnInterface.class, annotatedWork, Outcome.BOTH),
        new Case(OnDefaultMethod.class, work, Outcome.BOTH),
        new Case(OnGenericInterface.class, handle, Outcome.BOTH),
        new Case(OnGenericOverride.class, accept, Outcome.BOTH),
        new Case(OnInheritedMethod.class, work, Outcome.BOTH),
        new Case(OnOverriddenMethod.class, work, Outcome.BOTH),
        new Case(OnProtectedMethod.class, bean -> ((OnProtectedMethod) bean).work(), Outcome.BOTH),
        new Case(KotlinOverrides.define("OnRenamedOverride"), test, Outcome.BOTH),
        new Case(OnEventListener.class, calledBySpring, Outcome.BOTH),
        // Spring can miss this declaration, depending on the kind of proxy.
        new Case(OnInterfaceOfSubclass.class, annotatedWork, Outcome.BOTH, Outcome.ONLY_LOCK),
        // A call within the bean bypasses the proxy.
        new Case(OnSelfCall.class, work, Outcome.REFUSED),
        // Spring calls stop(Runnable), whose call of stop() is also within the bean.
        new Case(OnLifecycleStop.class, calledBySpring, Outcome.REFUSED),
        // The lock could not cover the work of these methods.
        new Case(OnPostConstruct.class, calledBySpring, Outcome.REFUSED),
        new Case(OnFinalMethod.class, work, Outcome.REFUSED),
        new Case(OnFuture.class, bean -> ((OnFuture) bean).work(), Outcome.REFUSED));
  }

  @TestFactory
  List<DynamicTest> transactionImpliesLock() throws Exception {
    List<DynamicTest> tests = new ArrayList<>();
    for (Case testCase : cases()) {
      for (Class<?> proxies : List.of(CglibProxies.class, JdkProxies.class)) {
        String name = testCase.type.getSimpleName() + " with " + proxies.getSimpleName();
        tests.add(dynamicTest(name, () -> check(name, testCase, proxies)));
      }
    }
    return tests;
  }

  void check(String name, Case testCase, Class<?> proxies) {
    Outcome outcome = run(testCase, proxies);
    assertNotEquals(Outcome.ONLY_TRANSACTION, outcome, name);
    assertTrue(testCase.expected.contains(outcome), name + ": " + outcome);
  }

  /** Starts an application with the bean, makes the call, and stops the application. */
  Outcome run(Case testCase, Class<?> proxies) {
    List<Outcome> outcomes = new ArrayList<>();
    Runnable probe = () -> outcomes.add(observe());

    try (var context = new AnnotationConfigApplicationContext()) {
      context.getBeanFactory().registerSingleton("client", client);
      context.registerBean("probe", Runnable.class, () -> probe);
      context.registerBean("bean", testCase.type);
      context.register(proxies, EmptyTransactions.class, FairlockAutoConfiguration.class);
      context.refresh();

      testCase.call.accept(context.getBean("bean"));
    } catch (BeanCreationException e) {
      String reason = NestedExceptionUtils.getMostSpecificCause(e).getMessage();
      if (!reason.startsWith("@Locked")) {
        throw e;
      }
      outcomes.add(Outcome.REFUSED);
    }

    // Either the method has run once, or the bean was refused before the method could run.
    assertEquals(1, outcomes.size(), outcomes.toString());
    return outcomes.get(0);
  }

  Outcome observe() {
    boolean locked = client.locked("a");
    if (TransactionSynchronizationManager.isActualTransactionActive()) {
      return locked ? Outcome.BOTH : Outcome.ONLY_TRANSACTION;
    }
    return locked ? Outcome.ONLY_LOCK : Outcome.NEITHER;
  }

  @EnableTransactionManagement(proxyTargetClass = true)
  static class CglibProxies {}

  /** A bean without an interface still gets a CGLIB proxy. */
  @EnableTransactionManagement
  static class JdkProxies {}

  /** Opens transactions without a database. */
  @SuppressWarnings("serial")
  static class EmptyTransactions extends AbstractPlatformTransactionManager {
    @Override
    protected Object doGetTransaction() {
      return new Object();
    }

    @Override
    protected void doBegin(Object transaction, TransactionDefinition definition) {}

    @Override
    protected void doCommit(DefaultTransactionStatus status) {}

    @Override
    protected void doRollback(DefaultTransactionStatus status) {}
  }

  /** Each bean calls the probe where its work would be, and the probe records the outcome. */
  static class Probed {
    @Autowired Runnable probe;
  }

  interface Work {
    void work();
  }

  interface AnnotatedWork {
    @Locked(key = "'a'")
    @Transactional
    void work();
  }

  interface DefaultWork extends Work {
    @Override
    @Locked(key = "'a'")
    @Transactional
    default void work() {
      step();
    }

    void step();
  }

  interface Handler<T> {
    @Locked(key = "'a'")
    @Transactional
    void handle(T value);
  }

  static class OnClassMethod extends Probed implements Work {
    @Override
    @Locked(key = "'a'")
    @Transactional
    public void work() {
      probe.run();
    }
  }

  static class OnInterface extends Probed implements AnnotatedWork {
    @Override
    public void work() {
      probe.run();
    }
  }

  static class OnDefaultMethod extends Probed implements DefaultWork {
    @Override
    public void step() {
      probe.run();
    }
  }

  static class OnGenericInterface extends Probed implements Handler<Long> {
    @Override
    public void handle(Long value) {
      probe.run();
    }
  }

  static class OnGenericOverride extends Probed implements Consumer<Long> {
    @Override
    @Locked(key = "'a'")
    @Transactional
    public void accept(Long value) {
      probe.run();
    }
  }

  static class OnInheritedMethod extends OnClassMethod {}

  static class OnOverriddenMethod extends OnClassMethod {
    @Override
    public void work() {
      probe.run();
    }
  }

  static class OnProtectedMethod extends Probed {
    @Locked(key = "'a'")
    @Transactional
    protected void work() {
      probe.run();
    }
  }

  static class OnEventListener extends Probed {
    @EventListener(ContextRefreshedEvent.class)
    @Locked(key = "'a'")
    @Transactional
    public void work() {
      probe.run();
    }
  }

  static class Unannotated extends Probed {
    public void work() {
      probe.run();
    }
  }

  static class OnInterfaceOfSubclass extends Unannotated implements AnnotatedWork {}

  static class OnSelfCall extends Probed implements Work {
    @Override
    public void work() {
      step();
    }

    @Locked(key = "'a'")
    @Transactional
    public void step() {
      probe.run();
    }
  }

  static class OnLifecycleStop extends Probed implements SmartLifecycle {
    @Override
    public void start() {}

    @Override
    public boolean isRunning() {
      return true;
    }

    @Override
    @Locked(key = "'a'")
    @Transactional
    public void stop() {
      probe.run();
    }
  }

  static class OnPostConstruct extends Probed {
    @PostConstruct
    @Locked(key = "'a'")
    @Transactional
    public void work() {
      probe.run();
    }
  }

  static class OnFinalMethod extends Probed implements Work {
    @Override
    @Locked(key = "'a'")
    @Transactional
    public final void work() {
      probe.run();
    }
  }

  static class OnFuture extends Probed {
    @Locked(key = "'a'")
    @Transactional
    public CompletableFuture<Void> work() {
      probe.run();
      return CompletableFuture.completedFuture(null);
    }
  }
}

/**
 * This class is not nested, because JUnit would then load it before {@link KotlinOverrides} has
 * changed it.
 */
class OnRenamedOverride extends ContractTest.Probed implements Predicate<Long> {
  @Override
  @Locked(key = "'a'")
  @Transactional
  public boolean test(Long value) {
    probe.run();
    return true;
  }
}
