package io.fairlock.spring;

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

  /** The number of entities in a session that is not Hibernate's. */
  private static final int UNKNOWN_COUNT = -1;

  static final String REMEDY =
      "set spring.jpa.open-in-view=false, or call EntityManager.clear() before the lock";

  private OpenInView() {}

  static boolean isBound() {
    return sessions().findAny().isPresent();
  }

  static boolean hasEntities() {
    return sessions().anyMatch(session -> countEntities(session) > 0);
  }

  /** Like {@link #hasEntities}, but also true if the number of entities is unknown. */
  static boolean mayHaveEntities() {
    return sessions().anyMatch(session -> countEntities(session) != 0);
  }

  private static Stream<Object> sessions() {
    if (!Transactions.HAS_JPA) {
      return Stream.empty();
    }
    return TransactionSynchronizationManager.getResourceMap().values().stream()
        .filter(resource -> resource instanceof EntityManagerHolder)
        .map(holder -> ((EntityManagerHolder) holder).getEntityManager().getDelegate());
  }

  private static int countEntities(Object session) {
    if (HAS_HIBERNATE && session instanceof Session hibernate) {
      return hibernate.getStatistics().getEntityCount();
    }
    return UNKNOWN_COUNT;
  }
}
