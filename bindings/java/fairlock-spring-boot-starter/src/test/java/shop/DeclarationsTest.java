package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.spring.Locked;
import java.util.AbstractList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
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

  @Test
  void inheritedMethodHasTheAnnotationOfItsInterface() {
    Inherits bean = createBean(Inherits.class);
    Job<String> job = bean;
    assertTrue(job.run("a", lockedCheck("job:a")));
    assertTrue(bean.run("a", lockedCheck("job:a")));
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
    var bean = createBean(ReplacesDefault.class);
    DefaultJob<String> job = bean;
    assertTrue(job.run("a", lockedCheck("job:a")));
    assertTrue(bean.run("a", lockedCheck("job:a")));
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
    var bean = createBean(InheritsLocked.class);
    UnlockedJob<String> job = bean;
    assertTrue(job.run("a", lockedCheck("job:a")));
    assertTrue(bean.run("a", lockedCheck("job:a")));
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
    var bean = createBean(Overloads.class);
    Job<String> job = bean;
    assertTrue(job.run("a", lockedCheck("job:a")));
    assertTrue(bean.run("a", lockedCheck("job:a")));
    assertFalse(bean.run(1, lockedCheck("job:1")));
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
    Predicate<String> job = createBean(NarrowsBound.class);
    assertTrue(job.test("a"));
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
    DefaultJob<String> job = createBean(Overrides.class);
    assertTrue(job.run("a", lockedCheck("own:a")));
  }

  /** The declaration does not reveal the type of the result, so only the call can be refused. */
  @Test
  void genericMethodCannotReturnAFuture() {
    Job<String> job = createBean(Inherits.class);
    var error =
        assertThrows(IllegalStateException.class, () -> job.run("a", CompletableFuture::new));
    assertTrue(error.getMessage().contains("asynchronous result"), error.getMessage());
  }

  static class ReturnsAnything {
    @Locked(key = "'a'")
    public Object get(Supplier<?> body) {
      return body.get();
    }

    @Locked(key = "'a'")
    public List<Future<?>> view(List<Future<?>> futures) {
      return Collections.unmodifiableList(futures);
    }
  }

  @Test
  void unfinishedFuturesInAListOrArrayAreRefused() {
    ReturnsAnything bean = createBean(ReturnsAnything.class);
    List<Future<?>> futures =
        List.of(CompletableFuture.completedFuture(1), new CompletableFuture<>());

    List<Executable> calls =
        List.of(
            () -> bean.get(() -> futures),
            () -> bean.get(futures::toArray),
            () -> bean.view(futures));
    for (Executable call : calls) {
      var error = assertThrows(IllegalStateException.class, call);
      assertTrue(error.getMessage().contains("unfinished futures"), error.getMessage());
    }
  }

  @Test
  void futuresThatAreDoneOrStillUnderTheLockAreAccepted() {
    ReturnsAnything bean = createBean(ReturnsAnything.class);
    var done = List.of(CompletableFuture.completedStage(1));
    assertSame(done, bean.get(() -> done));

    List<Future<?>> pending = List.of(new CompletableFuture<>());
    assertEquals(1, bean.get(() -> bean.view(pending).size()));
  }

  @Test
  void lazyListIsNotRead() {
    List<String> lazy =
        new AbstractList<>() {
          @Override
          public String get(int index) {
            throw new AssertionError("the list was read");
          }

          @Override
          public int size() {
            throw new AssertionError("the list was read");
          }
        };

    List<String> view = Collections.unmodifiableList(lazy);
    assertSame(view, createBean(ReturnsAnything.class).get(() -> view));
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

  static class FinalBase {
    public final <T> T run(Object name, Supplier<T> body) {
      return body.get();
    }
  }

  static class InheritsFinal extends FinalBase implements Job<Object> {}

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
    var error = assertThrows(BeanCreationException.class, () -> createBean(type));
    String reason = error.getMostSpecificCause().getMessage();
    assertTrue(reason.startsWith("@Locked"), reason);
  }

  static <T> T createBean(Class<T> type) {
    return context.getAutowireCapableBeanFactory().createBean(type);
  }

  /** Returns a body that reports whether {@code key} is locked while it runs. */
  Supplier<Boolean> lockedCheck(String key) {
    return () -> client.locked(key);
  }
}
