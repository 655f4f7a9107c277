package io.fairlock.spring;

import jakarta.persistence.EntityManager;
import java.util.stream.Stream;
import org.hibernate.Session;
import org.jspecify.annotations.Nullable;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Inspects this thread's entity managers. Only Hibernate's reveal whether they hold entities. */
final class OpenInView {
  private static final boolean HAS_HIBERNATE = Transactions.isPresent("org.hibernate.Session");

  /** A property of an entity manager: all its entities were loaded after this token's claim. */
  private static final String CLAIMED_TOKEN = "io.fairlock.claimedToken";

  static final String REMEDY =
      "set spring.jpa.open-in-view=false, or call EntityManager.clear() before the lock";

  private OpenInView() {}

  static boolean hasEntities() {
    return sessions().anyMatch(session -> countEntities(session) > 0);
  }

  static boolean mayHaveEntities() {
    return sessions().anyMatch(session -> countEntities(session) != 0);
  }

  /**
   * Runs {@code claim}, the first step of a fenced transaction. With an entity manager, it runs
   * only once for each token, because its commit would flush changed entities without a fence.
   */
  static void claim(@Nullable Object manager, long token, Runnable claim) {
    if (!(Transactions.HAS_JPA
        && manager instanceof JpaTransactionManager jpa
        && TransactionSynchronizationManager.getResource(jpa.getResourceFactory())
            instanceof EntityManagerHolder holder)) {
      claim.run();
      return;
    }
    EntityManager entities = holder.getEntityManager();
    if (entities.getProperties().get(CLAIMED_TOKEN) instanceof Long claimed && claimed == token) {
      return;
    }
    int count = countEntities(entities.getDelegate());
    if (count < 0) {
      throw new IllegalStateException(
          "a fenced transaction supports open-in-view only with Hibernate;"
              + " set spring.jpa.open-in-view=false");
    }
    // Detaching the entities would silently discard the application's changes to them.
    if (count > 0) {
      throw new IllegalStateException(
          "a fenced transaction could lose updates, because the open-in-view EntityManager would"
              + " return entities that it loaded without this lock's fence; "
              + REMEDY);
    }
    claim.run();
    entities.setProperty(CLAIMED_TOKEN, token);
  }

  private static Stream<Object> sessions() {
    if (!Transactions.HAS_JPA) {
      return Stream.empty();
    }
    return TransactionSynchronizationManager.getResourceMap().values().stream()
        .filter(resource -> resource instanceof EntityManagerHolder)
        .map(holder -> ((EntityManagerHolder) holder).getEntityManager().getDelegate());
  }

  /** Returns -1 if the number is unknown. */
  private static int countEntities(Object session) {
    return HAS_HIBERNATE && session instanceof Session hibernate
        ? hibernate.getStatistics().getEntityCount()
        : -1;
  }
}
