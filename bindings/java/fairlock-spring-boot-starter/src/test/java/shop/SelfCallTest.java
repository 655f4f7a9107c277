package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.spring.FairlockAutoConfiguration;
import io.fairlock.spring.Locked;
import jakarta.annotation.PostConstruct;
import java.io.InputStream;
import java.util.List;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.locks.Lock;
import java.util.function.LongConsumer;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.convert.converter.Converter;
import org.springframework.core.io.AbstractResource;
import org.springframework.core.io.support.PropertiesLoaderSupport;
import org.springframework.integration.support.locks.LockRegistry;

/** Tests which calls of a {@link Locked} method from its own bean stop the application. */
@Timeout(120)
class SelfCallTest {
  @AutoClose static final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  static final FairlockClient client = FairlockClient.builder().servers(server.address()).build();

  /** Whether the key was held when an order was last shipped, or null if none was. */
  static Boolean wasHeld;

  @ParameterizedTest
  @ValueSource(
      classes = {
        Direct.class,
        Inherited.class,
        InLambda.class,
        ByReference.class,
        ThroughSuper.class,
        ThroughPrivateHelper.class,
        InPrivateCallback.class,
        InDefaultMethod.class,
        BesideUnusedClient.class,
        BesideDelegatedLambda.class,
        InTemplateMethod.class,
        ThroughInheritedCaller.class,
        InProtectedHook.class,
        KotlinDefaultArgument.class,
        KotlinLambda.class,
        KotlinSuspending.class
      })
  void unlockedCallIsRefused(Class<?> bean) {
    assertTrue(refusal(bean).startsWith("@Locked cannot intercept the call of ship from "));
  }

  @Test
  void protectedStepOfALibraryTemplateIsRefused() {
    String message = refusal(InLibraryTemplate.class);
    assertTrue(message.contains("from PropertiesLoaderSupport.mergeProperties"), message);
  }

  @Test
  void errorNamesTheCallerAndTheRemedy() {
    String message = refusal(Inherited.class);
    assertTrue(message.contains("SelfCallTest.Direct.run"), message);
    assertTrue(message.contains(Inherited.class.getName()), message);
    assertTrue(message.contains("make the call from another bean"), message);
  }

  @ParameterizedTest
  @ValueSource(
      classes = {
        ThroughProxy.class,
        OnAnotherBean.class,
        OverriddenCaller.class,
        InFinalMethod.class,
        UnusedLibraryMethod.class,
        UnderAnnotation.class,
        UnderAnnotationInNestedClass.class,
        UnderClient.class,
        UnderOwnHelper.class,
        UnderAnotherBean.class,
        UnderInterface.class,
        UnderLockedBean.class,
        UnusedInheritedCaller.class,
        UnusedLibrarySuperclass.class,
        UnderRegistry.class,
        UnderPlainLock.class,
        ThroughProxyOrThis.class,
        TemplateUnderAnnotation.class,
        KotlinDefaultArgumentOnProxy.class,
        KotlinLambdaUnderAnnotation.class,
        KotlinLambdaUnderInterface.class
      })
  void correctBeanStartsAndHoldsTheKey(Class<? extends Runnable> bean) {
    wasHeld = null;
    try (var context = start(bean)) {
      context.getBean("bean", Runnable.class).run();
    }
    assertEquals(true, wasHeld);
  }

  static String refusal(Class<?> bean) {
    var error = assertThrows(BeanCreationException.class, () -> start(bean).close());
    return NestedExceptionUtils.getMostSpecificCause(error).getMessage();
  }

  /** Starts an application with class-based proxies, which are Spring Boot's default. */
  static AnnotationConfigApplicationContext start(Class<?> bean) {
    var context = new AnnotationConfigApplicationContext();
    AopConfigUtils.registerAutoProxyCreatorIfNecessary(context);
    AopConfigUtils.forceAutoProxyCreatorToUseClassProxying(context);
    context.getBeanFactory().registerSingleton("client", client);
    context.registerBean("bean", bean);
    context.register(
        LockService.class, LockedRunner.class, Warehouse.class, FairlockAutoConfiguration.class);
    context.refresh();
    return context;
  }

  abstract static class Orders implements Runnable {
    @Locked(key = "'order:' + #id")
    public void ship(long id) {
      wasHeld = client.locked("order:" + id);
    }
  }

  static class Warehouse extends Orders {
    @Override
    public void run() {}
  }

  interface OrderLocks {
    void withOrder(long id, LongConsumer work);
  }

  static class LockedRunner {
    @Locked(key = "#key")
    public void run(String key, Runnable work) {
      work.run();
    }
  }

  static class Shipper {
    public void ship(long id) {}

    public void shipAll(List<Long> ids) {
      ids.forEach(this::ship);
    }
  }

  static class LockService implements OrderLocks {
    @Autowired FairlockClient locks;

    @Override
    public void withOrder(long id, LongConsumer work) {
      try (var lock = locks.tryLock("order:" + id).orElseThrow()) {
        work.accept(id);
      }
    }
  }

  // These beans would ship without the lock.

  static class Direct extends Orders {
    @Override
    public void run() {
      ship(1);
    }
  }

  static class Inherited extends Direct {}

  static class InLambda extends Orders {
    @Override
    public void run() {
      List.of(1L).forEach(id -> ship(id));
    }
  }

  static class ByReference extends Orders {
    @Override
    public void run() {
      List.of(1L).forEach(this::ship);
    }
  }

  static class ThroughSuper extends Orders {
    @Override
    public void run() {
      super.ship(1);
    }
  }

  static class ThroughPrivateHelper extends Orders {
    @Override
    public void run() {
      pack();
    }

    private void pack() {
      ship(1);
    }
  }

  static class InPrivateCallback extends Warehouse {
    @PostConstruct
    private void resume() {
      ship(1);
    }
  }

  interface Shipping {
    void ship(long id);

    default void shipFirst() {
      ship(1);
    }
  }

  static class InDefaultMethod extends Warehouse implements Shipping {}

  static class BesideUnusedClient extends Orders {
    @Autowired FairlockClient locks;

    @Override
    public void run() {
      ship(1);
    }
  }

  static class BesideDelegatedLambda extends Orders {
    @Autowired OrderLocks locks;

    @Override
    public void run() {
      locks.withOrder(1, this::ship);
      ship(2);
    }
  }

  abstract static class Template {
    public abstract void ship(long id);

    public void run() {
      ship(1);
    }
  }

  static class InTemplateMethod extends Template {
    @Override
    @Locked(key = "'order:' + #id")
    public void ship(long id) {}
  }

  static class ThroughInheritedCaller extends Shipper {
    @Override
    @Locked(key = "'order:' + #id")
    public void ship(long id) {}

    public void run() {
      shipAll(List.of(1L));
    }
  }

  abstract static class Hooked implements Runnable {
    protected void ship(long id) {}

    @Override
    public void run() {
      ship(1);
    }
  }

  static class InProtectedHook extends Hooked {
    @Override
    @Locked(key = "'order:' + #id")
    protected void ship(long id) {
      wasHeld = client.locked("order:" + id);
    }
  }

  static class InLibraryTemplate extends PropertiesLoaderSupport {
    @Override
    @Locked(key = "'file'")
    protected void loadProperties(Properties properties) {}
  }

  // In these beans, the call reaches a proxy, or is never made.

  /** The cast follows a load of {@code this}, but also applies to the other branch. */
  static class ThroughProxyOrThis extends Orders {
    @Autowired ObjectProvider<ThroughProxyOrThis> self;

    @Override
    public void run() {
      ObjectProvider<?> proxy = self;
      ((Orders) (proxy != null ? proxy.getObject() : this)).ship(1);
    }
  }

  static class ThroughProxy extends Orders {
    @Autowired ObjectProvider<ThroughProxy> self;

    @Override
    public void run() {
      self.getObject().ship(1);
    }
  }

  static class OnAnotherBean extends Orders {
    @Autowired Warehouse warehouse;

    @Override
    public void run() {
      Orders other = warehouse;
      other.ship(1);
    }
  }

  static class OverriddenCaller extends Direct {
    @Autowired Warehouse warehouse;

    @Override
    public void run() {
      warehouse.ship(1);
    }
  }

  static class InFinalMethod extends Orders {
    @Override
    public final void run() {
      ship(1);
    }
  }

  /** {@link Converter#andThen} calls {@code convert} on its own object. */
  static class UnusedLibraryMethod extends ThroughProxy implements Converter<Long, String> {
    @Override
    @Locked(key = "'order:' + #id")
    public String convert(Long id) {
      return "order " + id;
    }
  }

  static class UnusedInheritedCaller extends Shipper implements Runnable {
    @Override
    @Locked(key = "'order:' + #id")
    public void ship(long id) {}

    @Override
    @Locked(key = "'order:1'")
    public void run() {
      wasHeld = client.locked("order:1");
    }
  }

  /** {@link AbstractResource#contentLength} calls {@code getInputStream} on its own object. */
  static class UnusedLibrarySuperclass extends AbstractResource implements Runnable {
    @Autowired Warehouse warehouse;

    @Override
    @Locked(key = "'file'")
    public InputStream getInputStream() {
      return InputStream.nullInputStream();
    }

    @Override
    public String getDescription() {
      return "file";
    }

    @Override
    public void run() {
      warehouse.ship(1);
    }
  }

  // These beans already hold the key.

  static class TemplateUnderAnnotation extends InProtectedHook {
    @Override
    @Locked(key = "'order:1'")
    public void run() {
      super.run();
    }
  }

  static class UnderInterface extends Orders {
    @Autowired OrderLocks locks;

    @Override
    public void run() {
      locks.withOrder(1, this::ship);
    }
  }

  static class UnderLockedBean extends Orders {
    @Autowired LockedRunner runner;

    @Override
    public void run() {
      runner.run("order:1", () -> ship(1));
    }
  }

  static class UnderAnnotation extends Orders {
    @Override
    @Locked(key = "'order:1'")
    public void run() {
      Optional.of(1L).ifPresent(id -> pack(id));
    }

    protected void pack(long id) {
      ship(id);
    }
  }

  static class UnderAnnotationInNestedClass extends Orders {
    @Override
    @Locked(key = "'order:1'")
    public void run() {
      new Packer().pack();
    }

    private void finish() {
      ship(1);
    }

    class Packer {
      void pack() {
        finish();
      }
    }
  }

  static class UnderClient extends Orders {
    @Override
    public void run() {
      try (var set = client.tryLockAll(List.of("order:1", "order:2")).orElseThrow()) {
        ship(1);
      }
    }
  }

  static class UnderOwnHelper extends Orders {
    @Override
    public void run() {
      withOrder(1, this::ship);
    }

    private void withOrder(long id, LongConsumer work) {
      try (var lock = client.tryLock("order:" + id).orElseThrow()) {
        work.accept(id);
      }
    }
  }

  static class UnderAnotherBean extends Orders {
    @Autowired LockService service;

    @Override
    public void run() {
      service.withOrder(1, id -> ship(id));
    }
  }

  static class UnderRegistry extends Orders {
    @Autowired LockRegistry<?> registry;

    @Override
    public void run() {
      try {
        registry.executeLocked("order:1", () -> ship(1));
      } catch (InterruptedException e) {
        throw new IllegalStateException(e);
      }
    }
  }

  static class UnderPlainLock extends Orders {
    private final Lock lock = client.reentrantLock("order:1");

    @Override
    public void run() {
      lock.lock();
      try {
        ship(1);
      } finally {
        lock.unlock();
      }
    }
  }

  // These beans imitate Kotlin 2.4, which moves code into static methods that receive the bean.

  abstract static class KotlinOrders extends Orders {
    /** Supplies the default arguments of {@code ship}. */
    static void ship$default(KotlinOrders self, long id, int mask, Object marker) {
      self.ship(id);
    }
  }

  static class KotlinDefaultArgument extends KotlinOrders {
    @Override
    public void run() {
      // Kotlin casts this to the superclass. javac would omit that cast without the first one.
      ship$default((KotlinOrders) (Object) this, 1, 0, null);
    }
  }

  static class KotlinDefaultArgumentOnProxy extends KotlinOrders {
    @Autowired ObjectProvider<KotlinDefaultArgumentOnProxy> self;

    @Override
    public void run() {
      ship$default(self.getObject(), 1, 0, null);
    }
  }

  static class KotlinLambda extends Orders {
    @Override
    public void run() {
      Optional.of(1L).ifPresent(id -> run$lambda$0(this, id));
    }

    private static void run$lambda$0(KotlinLambda self, long id) {
      self.ship(id);
    }
  }

  static class KotlinLambdaUnderAnnotation extends KotlinLambda {
    @Override
    @Locked(key = "'order:1'")
    public void run() {
      super.run();
    }
  }

  static class KotlinLambdaUnderInterface extends Orders {
    @Autowired OrderLocks locks;

    @Override
    public void run() {
      locks.withOrder(1, id -> run$lambda$0(this, id));
    }

    private static void run$lambda$0(KotlinLambdaUnderInterface self, long id) {
      self.ship(id);
    }
  }

  static class KotlinSuspending extends Warehouse {
    public void work() {
      work$suspendImpl(this);
    }

    static void work$suspendImpl(KotlinSuspending self) {
      self.ship(1);
    }
  }
}
