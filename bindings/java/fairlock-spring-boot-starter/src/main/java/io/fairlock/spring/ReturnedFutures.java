package io.fairlock.spring;

import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import org.jspecify.annotations.Nullable;
import org.springframework.core.ResolvableType;

/** Finds unfinished futures in the list or array that a {@link Locked} method has returned. */
final class ReturnedFutures {
  /**
   * The lists that contain their elements. Reading any other list could run a query, because it may
   * be a lazy JPA collection or a view of one. {@code List.of} has two implementations.
   */
  private static final Set<Class<?>> EAGER_LISTS =
      Set.copyOf(
          List.of(
              ArrayList.class,
              LinkedList.class,
              Arrays.asList().getClass(),
              List.of().getClass(),
              List.of(0).getClass()));

  private ReturnedFutures() {}

  /** Scans the result only if its first element is a future. */
  static boolean hasUnfinished(Method method, @Nullable Object result) {
    List<?> elements =
        switch (result) {
          case Object[] array -> Arrays.asList(array);
          case List<?> list when EAGER_LISTS.contains(list.getClass()) -> list;
          case List<?> list when declaresFutures(method) -> list;
          case null, default -> List.of();
        };

    Object first = elements.isEmpty() ? null : elements.getFirst();
    return first != null
        && isFuture(first.getClass())
        && elements.stream().anyMatch(ReturnedFutures::isUnfinished);
  }

  private static boolean declaresFutures(Method method) {
    ResolvableType element =
        ResolvableType.forMethodReturnType(method).as(Iterable.class).getGeneric();
    return isFuture(element.toClass());
  }

  private static boolean isFuture(Class<?> type) {
    return Future.class.isAssignableFrom(type) || CompletionStage.class.isAssignableFrom(type);
  }

  /** A stage comes first, because a minimal stage is a future whose {@code isDone} throws. */
  private static boolean isUnfinished(@Nullable Object element) {
    return switch (element) {
      case CompletionStage<?> stage -> !stage.toCompletableFuture().isDone();
      case Future<?> future -> !future.isDone();
      case null, default -> false;
    };
  }
}
