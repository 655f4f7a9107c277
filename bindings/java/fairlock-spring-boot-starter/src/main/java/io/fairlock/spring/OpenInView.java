package io.fairlock.spring;

import java.util.OptionalInt;
import java.util.stream.Stream;
import org.hibernate.Session;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Inspects the entity managers that are bound to this thread.
 *
 * <p>With {@code spring.jpa.open-in-view}, Spring binds one entity manager for a whole web request.
 * It caches the entities that it has loaded, so code under a lock can get entities that were read
 * before the lock. Only Hibernate's entity managers reveal whether they hold any.
 */
final class OpenInView {
  private static final boolean HAS_HIBERNATE = Transactions.isPresent("org.hibernate.Session");

  static final String REMEDY =
      "set spring.jpa.open-in-view=false, or call EntityManager.clear() before the lock";

  private OpenInView() {}

  static boolean isBound() {
    return sessions().findAny().isPresent();
  }

  static boolean hasEntities() {
    return sessions().anyMatch(session -> countEntities(session).orElse(0) > 0);
  }

  /** Like {@link #hasEntities}, but also true if the number of entities is unknown. */
  static boolean mayHaveEntities() {
    return sessions()
        .map(OpenInView::countEntities)
        .anyMatch(count -> count.isEmpty() || count.getAsInt() != 0);
  }

  /** Returns the JPA provider's own object behind each bound entity manager. */
  private static Stream<Object> sessions() {
    if (!Transactions.HAS_JPA) {
      return Stream.empty();
    }
    return TransactionSynchronizationManager.getResourceMap().values().stream()
        .filter(resource -> resource instanceof EntityManagerHolder)
        .map(holder -> ((EntityManagerHolder) holder).getEntityManager().getDelegate());
  }

  /** Returns the number of entities in a session, or nothing if it is not Hibernate's. */
  private static OptionalInt countEntities(Object session) {
    if (HAS_HIBERNATE && session instanceof Session hibernate) {
      return OptionalInt.of(hibernate.getStatistics().getEntityCount());
    }
    return OptionalInt.empty();
  }
}
