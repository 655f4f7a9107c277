package io.fairlock.spring;

import io.fairlock.FairlockClient;
import io.fairlock.FencedLock;
import io.fairlock.LockLostException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.jspecify.annotations.Nullable;
import org.springframework.aop.Advisor;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.StaticMethodMatcherPointcutAdvisor;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.KotlinDetector;
import org.springframework.core.ParameterNameDiscoverer;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.core.convert.TypeDescriptor;
import org.springframework.expression.Expression;
import org.springframework.expression.TypeConverter;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.expression.spel.support.StandardTypeConverter;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Implements {@link Locked}. */
@SuppressWarnings("serial")
final class LockedAdvisor extends StaticMethodMatcherPointcutAdvisor {
  private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();

  /** Converts the result of an expression, and the operands of a concatenation. */
  private static final TypeConverter KEY_CONVERTER =
      new StandardTypeConverter() {
        @Override
        public @Nullable Object convertValue(
            @Nullable Object value, @Nullable TypeDescriptor source, TypeDescriptor target) {
          if (value != null && target.getType() == String.class) {
            requireOneKey(value);
          }
          return super.convertValue(value, source, target);
        }
      };

  private final Supplier<FairlockClient> client;
  private final Map<Method, Settings> settings = new ConcurrentHashMap<>();

  /** The lock of each key that a running method or an open transaction of this thread holds. */
  private final ThreadLocal<Map<String, FencedLock>> held = ThreadLocal.withInitial(HashMap::new);

  private record Settings(Method method, Expression key, Duration maxWait, boolean throwOnLost) {}

  LockedAdvisor(Supplier<FairlockClient> client) {
    this.client = client;
    // @Transactional has the lowest precedence, and @Async puts itself before all advisors.
    setOrder(LOWEST_PRECEDENCE - 1);
    setClassFilter(this::hasLockedMethods);
    setAdvice((MethodInterceptor) this::invoke);
  }

  /**
   * Returns the advisor that checks the lock before a method's own transaction commits. It has the
   * same order as {@code @Transactional}, and runs inside that because it is registered later.
   */
  Advisor commitCheck() {
    MethodInterceptor advice =
        call -> {
          if (settings(call).throwOnLost && Transactions.isActive()) {
            // `invoke` encloses this advice, so it has set the frame.
            CommitCheck.register(Objects.requireNonNull(CurrentLock.FRAME.get()).lock());
          }
          return call.proceed();
        };
    return new DefaultPointcutAdvisor(this, advice);
  }

  @Override
  public boolean matches(Method method, Class<?> type) {
    return find(method, type) != null;
  }

  /** Visits every method, so that a mistake in any of them fails the creation of the bean. */
  private boolean hasLockedMethods(Class<?> type) {
    boolean found = false;
    if (AnnotationUtils.isCandidateClass(type, Locked.class)) {
      for (Method method : ReflectionUtils.getAllDeclaredMethods(ClassUtils.getUserClass(type))) {
        found |= matches(method, type);
      }
    }
    return found;
  }

  private @Nullable Settings find(Method method, Class<?> type) {
    return settings.computeIfAbsent(
        AopUtils.getMostSpecificMethod(method, type), LockedAdvisor::parse);
  }

  private static @Nullable Settings parse(Method method) {
    Locked locked = AnnotatedElementUtils.findMergedAnnotation(method, Locked.class);
    if (locked == null) {
      return null;
    }
    if ((method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL)) != 0) {
      throw new IllegalStateException(
          "@Locked cannot intercept a private, static or final method: " + method);
    }
    if (isAsynchronous(method)) {
      throw new IllegalStateException(
          "@Locked would release before an asynchronous result is complete;"
              + " use client.async().withLock in "
              + method);
    }
    Expression key = new SpelExpressionParser().parseExpression(locked.key());
    Duration maxWait = DurationStyle.detectAndParse(locked.maxWait());
    return new Settings(method, key, maxWait, locked.throwOnLost());
  }

  private static boolean isAsynchronous(Method method) {
    Class<?> result = method.getReturnType();
    return Stream.of(Future.class, CompletionStage.class, Flow.Publisher.class)
            .anyMatch(type -> type.isAssignableFrom(result))
        || ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null
        || result.getName().startsWith("org.springframework.web.context.request.async.")
        || KotlinDetector.isSuspendingFunction(method);
  }

  private Settings settings(MethodInvocation call) {
    return find(call.getMethod(), AopUtils.getTargetClass(call.getThis()));
  }

  private @Nullable Object invoke(MethodInvocation call) throws Throwable {
    Settings settings = settings(call);
    String key = key(settings, call.getArguments());
    Hold hold = enter(key, settings);
    boolean deferred = Transactions.isActive();
    if (deferred) {
      UntilCompletion.register(hold);
    }
    CurrentLock.Frame outer = CurrentLock.FRAME.get();
    CurrentLock.FRAME.set(new CurrentLock.Frame(key, hold.lock, outer));
    try (Hold released = deferred ? null : hold) {
      Object result = call.proceed();
      if (deferred && settings.throwOnLost) {
        // This throws after a loss. Spring skips a CommitCheck that is registered as it commits.
        hold.lock.token();
      }
      return result;
    } finally {
      CurrentLock.FRAME.set(outer);
    }
  }

  private Hold enter(String key, Settings settings) {
    Map<String, FencedLock> locks = held.get();
    FencedLock enclosing = locks.get(key);
    if (enclosing != null) {
      // This throws after a loss. A new grant would let what was read before it pass the fence.
      enclosing.token();
      enclosing.lock();
      return new Hold(enclosing, settings.throwOnLost, () -> {});
    }
    if (!Transactions.isInScope() && OpenInView.hasEntities()) {
      throw new IllegalStateException(
          settings.method
              + " could lose updates, because the open-in-view EntityManager would return"
              + " entities that it loaded before the lock; "
              + OpenInView.REMEDY);
    }
    FencedLock lock = client.get().reentrantLock(key);
    acquire(lock, key, settings.maxWait);
    locks.put(key, lock);
    return new Hold(lock, settings.throwOnLost, () -> locks.remove(key));
  }

  private static String key(Settings settings, @Nullable Object[] arguments) {
    var context =
        new MethodBasedEvaluationContext(null, settings.method, arguments, NAMES) {
          /** A misspelled name would otherwise yield a key such as "order:null". */
          @Override
          public @Nullable Object lookupVariable(String name) {
            Object value = super.lookupVariable(name);
            if (value == null) {
              throw new IllegalArgumentException(
                  "#" + name + " is null or not a parameter of " + settings.method);
            }
            return value;
          }
        };
    context.setTypeConverter(KEY_CONVERTER);
    String key = settings.key.getValue(context, String.class);
    if (key == null) {
      throw new IllegalArgumentException("the key of " + settings.method + " is null");
    }
    return key;
  }

  /** As a string, a collection would be a key that excludes none of its elements. */
  static Object requireOneKey(Object key) {
    if (key instanceof Collection || key.getClass().isArray()) {
      throw new IllegalArgumentException(
          "a key cannot be a collection or an array, got "
              + key.getClass().getTypeName()
              + "; use client.lockAll to lock several keys");
    }
    return key;
  }

  private static void acquire(FencedLock lock, String key, Duration maxWait) {
    try {
      lock.lockInterruptibly(maxWait);
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new IllegalStateException("interrupted while waiting for lock \"" + key + "\"", e);
    }
  }

  private record Hold(FencedLock lock, boolean throwOnLost, Runnable onClose)
      implements AutoCloseable {
    @Override
    public void close() {
      onClose.run();
      try {
        lock.unlock();
      } catch (LockLostException e) {
        if (throwOnLost) {
          throw e;
        }
      }
    }
  }

  /** Only an application with Spring's transactions loads this class and the next. */
  private record CommitCheck(FencedLock lock) implements TransactionSynchronization {
    static void register(FencedLock lock) {
      TransactionSynchronizationManager.registerSynchronization(new CommitCheck(lock));
    }

    @Override
    public void beforeCommit(boolean readOnly) {
      // This throws if the lock was lost.
      lock.token();
    }
  }

  /** This cannot be a record: Spring ignores equal synchronizations, and each hold must unlock. */
  private static final class UntilCompletion implements TransactionSynchronization {
    private final Hold hold;

    private UntilCompletion(Hold hold) {
      this.hold = hold;
    }

    static void register(Hold hold) {
      TransactionSynchronizationManager.registerSynchronization(new UntilCompletion(hold));
      if (hold.throwOnLost) {
        CommitCheck.register(hold.lock);
      }
    }

    @Override
    public void afterCompletion(int status) {
      hold.close();
    }
  }
}
