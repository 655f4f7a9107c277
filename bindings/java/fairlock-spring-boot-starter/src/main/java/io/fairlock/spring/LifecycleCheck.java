package io.fairlock.spring;

import java.lang.reflect.Method;
import java.util.Collections;
import java.util.HashSet;
import java.util.Set;
import org.jspecify.annotations.Nullable;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.beans.factory.support.MergedBeanDefinitionPostProcessor;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Refuses {@link Locked} on a lifecycle callback, which Spring calls without the bean's proxy.
 *
 * <p>{@link LockedAdvisor} cannot do that, because it first sees a bean after its initialization.
 */
final class LifecycleCheck implements MergedBeanDefinitionPostProcessor {
  @Override
  public void postProcessMergedBeanDefinition(
      RootBeanDefinition definition, Class<?> type, String beanName) {
    Set<String> names = callbackNames(definition, type);
    ReflectionUtils.doWithMethods(
        type,
        method -> {
          if (isCallback(method, names) && LockedMethods.find(type).containsKey(method)) {
            throw new IllegalStateException(
                "@Locked cannot intercept a lifecycle callback; use an @EventListener, or the"
                    + " client, for "
                    + method);
          }
        });
  }

  /**
   * Returns whether {@code names} has the method. Spring lists a method that the bean's class
   * cannot override, such as a private one, by its qualified name, so both forms are tried.
   */
  private static boolean isCallback(Method method, Set<String> names) {
    return method.getParameterCount() == 0
        && (names.contains(method.getName())
            || names.contains(ClassUtils.getQualifiedMethodName(method)));
  }

  private static Set<String> callbackNames(RootBeanDefinition definition, Class<?> type) {
    // Spring has already entered the methods with @PostConstruct and @PreDestroy in the definition.
    Set<String> names = new HashSet<>(definition.getExternallyManagedInitMethods());
    addAll(names, definition.getInitMethodNames());
    if (InitializingBean.class.isAssignableFrom(type)) {
      names.add("afterPropertiesSet");
    }

    // Spring does not destroy a prototype. The application calls its destroy methods through the
    // proxy, so those may be locked.
    if (!definition.isPrototype()) {
      names.addAll(definition.getExternallyManagedDestroyMethods());
      addAll(names, definition.getDestroyMethodNames());
      if (DisposableBean.class.isAssignableFrom(type)) {
        names.add("destroy");
      }
    }
    return names;
  }

  private static void addAll(Set<String> names, String @Nullable [] more) {
    if (more != null) {
      Collections.addAll(names, more);
    }
  }
}
