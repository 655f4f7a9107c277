package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.spring.Locked;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.annotation.Autowired;
import reactor.core.publisher.Mono;

/**
 * Tests which methods {@link Locked} applies to, and which declarations are refused.
 *
 * <p>Several tests call a method both through its generic interface and through its class, because
 * only the first call uses the compiler's bridge method.
 */
class DeclarationsTest extends ShopFixture {
  interface Job<S> {
    @Locked(key = "'job:' + #p0")
    <T> T run(S name, Supplier<T> body);
  }

  static class Base {
    public <T> T run(String name, Supplier<T> body) {
      return body.get();
    }
  }

  static class Inherits extends Base implements Job<String> {}

  static class FinalBase {
    public final <T> T run(Object name, Supplier<T> body) {
      return body.get();
    }
  }

  static class InheritsFinal extends FinalBase implements Job<Object> {}

  @Test
  void inheritedMethodHasTheAnnotationOfItsInterface() {
    Inherits bean = context.getAutowireCapableBeanFactory().createBean(Inherits.class);
    Job<String> job = bean;
    assertEquals(true, job.run("a", () -> client.locked("job:a")));
    assertEquals(true, bean.run("a", () -> client.locked("job:a")));
  }

  interface DefaultJob<S> {
    @Locked(key = "'job:' + #p0")
    default <T> T run(S name, Supplier<T> body) {
      return null;
    }
  }

  static class ReplacesDefault extends Base implements DefaultJob<String> {}

  @Test
  void inheritedMethodHasTheAnnotationOfTheDefaultThatItReplaces() {
    var bean = context.getAutowireCapableBeanFactory().createBean(ReplacesDefault.class);
    DefaultJob<String> job = bean;
    assertEquals(true, job.run("a", () -> client.locked("job:a")));
    assertEquals(true, bean.run("a", () -> client.locked("job:a")));
  }

  interface UnlockedJob<S> {
    default <T> T run(S name, Supplier<T> body) {
      return null;
    }
  }

  static class LockedBase {
    @Locked(key = "'job:' + #id")
    public <T> T run(String id, Supplier<T> body) {
      return body.get();
    }
  }

  static class InheritsLocked extends LockedBase implements UnlockedJob<String> {}

  @Test
  void inheritedMethodKeepsItsAnnotationWhenItReplacesADefault() {
    var bean = context.getAutowireCapableBeanFactory().createBean(InheritsLocked.class);
    UnlockedJob<String> job = bean;
    assertEquals(true, job.run("a", () -> client.locked("job:a")));
    assertEquals(true, bean.run("a", () -> client.locked("job:a")));
  }

  static class GenericBase<S extends CharSequence> {
    public <T> T run(S name, Supplier<T> body) {
      return body.get();
    }
  }

  static class Overloads extends GenericBase<String> implements Job<String> {
    public <T> T run(Integer number, Supplier<T> body) {
      return body.get();
    }
  }

  @Test
  void inheritedGenericMethodIsLockedButItsOverloadIsNot() {
    var bean = context.getAutowireCapableBeanFactory().createBean(Overloads.class);
    Job<String> job = bean;
    assertEquals(true, job.run("a", () -> client.locked("job:a")));
    assertEquals(true, bean.run("a", () -> client.locked("job:a")));
    assertEquals(false, bean.run(1, () -> client.locked("job:1")));
  }

  abstract static class TakesBound<S extends CharSequence> implements Predicate<S> {
    @Autowired FairlockClient client;

    @Override
    @Locked(key = "'job:' + #id")
    public boolean test(CharSequence id) {
      return client.locked("job:" + id);
    }
  }

  static class NarrowsBound extends TakesBound<String> {}

  /** Kotlin compiles an override for a type argument such as {@code Long} to a similar bridge. */
  @Test
  void overrideWhoseParameterIsNotTheTypeArgumentIsLocked() {
    Predicate<String> job = context.getAutowireCapableBeanFactory().createBean(NarrowsBound.class);
    assertEquals(true, job.test("a"));
  }

  /** Its private method has the signature of the locked one, but is unrelated to it. */
  static class PrivateBase {
    private <T> T run(String name, Supplier<T> body) {
      return null;
    }
  }

  static class Overrides extends PrivateBase implements DefaultJob<String> {
    @Override
    @Locked(key = "'own:' + #id")
    public <T> T run(String id, Supplier<T> body) {
      return body.get();
    }
  }

  @Test
  void overridingMethodHasItsOwnAnnotation() {
    DefaultJob<String> job = context.getAutowireCapableBeanFactory().createBean(Overrides.class);
    assertEquals(true, job.run("a", () -> client.locked("own:a")));
  }

  /** The declaration does not reveal the type of the result, so only the call can be refused. */
  @Test
  void genericMethodCannotReturnAFuture() {
    Job<String> job = context.getAutowireCapableBeanFactory().createBean(Inherits.class);
    var error =
        assertThrows(IllegalStateException.class, () -> job.run("a", CompletableFuture::new));
    assertTrue(error.getMessage().contains("asynchronous result"), error.getMessage());
  }

  static class ReturnsCallable {
    @Locked(key = "'a'")
    public Callable<Void> run() {
      return null;
    }
  }

  static class ReturnsFuture {
    @Locked(key = "'a'")
    public CompletableFuture<Void> run() {
      return null;
    }
  }

  static class ReturnsMono {
    @Locked(key = "'a'")
    public Mono<Void> run() {
      return null;
    }
  }

  static class Final {
    @Locked(key = "'a'")
    public final void run() {}
  }

  @ParameterizedTest
  @ValueSource(
      classes = {
        ReturnsFuture.class,
        ReturnsMono.class,
        ReturnsCallable.class,
        Final.class,
        InheritsFinal.class
      })
  void methodThatWouldRunUnlockedIsRefused(Class<?> type) {
    var beans = context.getAutowireCapableBeanFactory();
    var error = assertThrows(BeanCreationException.class, () -> beans.createBean(type));
    assertTrue(error.getMostSpecificCause().getMessage().startsWith("@Locked"));
  }
}
