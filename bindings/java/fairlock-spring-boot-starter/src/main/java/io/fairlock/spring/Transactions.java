package io.fairlock.spring;

import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Inspects the current thread, also in an application without Spring's transactions or JPA. */
final class Transactions {
  private static final boolean HAS_TRANSACTIONS =
      isPresent("org.springframework.transaction.TransactionManager");
  private static final boolean HAS_TESTS =
      isPresent("org.springframework.test.context.transaction.TestTransaction");
  private static final boolean HAS_JDBC =
      isPresent("org.springframework.jdbc.datasource.ConnectionHolder");
  static final boolean HAS_JPA =
      isPresent("org.springframework.orm.jpa.EntityManagerHolder")
          && isPresent("jakarta.persistence.EntityManager");

  private Transactions() {}

  /** Returns whether this thread has a transaction, even a completed one. */
  static boolean isOpen() {
    return HAS_TRANSACTIONS
        && (TransactionSynchronizationManager.isActualTransactionActive() || isCompleting());
  }

  /** Returns whether a transaction accepts no more callbacks, but is still bound to the thread. */
  static boolean isCompleting() {
    if (!HAS_TRANSACTIONS || TransactionSynchronizationManager.isSynchronizationActive()) {
      return false;
    }

    // A callback that runs its own transaction clears the flag, but restores the resources.
    return TransactionSynchronizationManager.isActualTransactionActive()
        || TransactionSynchronizationManager.getResourceMap().values().stream()
            .anyMatch(Transactions::belongsToDatabaseTransaction);
  }

  /** Returns whether this thread has a transaction only because its test is transactional. */
  static boolean belongsToTest() {
    return HAS_TRANSACTIONS
        && HAS_TESTS
        && TestTransaction.isActive()
        && !Aspect.definesTransaction();
  }

  /** Spring reveals the innermost {@code @Transactional} method only to subclasses. */
  private abstract static class Aspect extends TransactionAspectSupport {
    static boolean definesTransaction() {
      TransactionInfo info = currentTransactionInfo();
      TransactionDefinition definition = info == null ? null : info.getTransactionAttribute();
      return definition != null
          && definition.getPropagationBehavior() != TransactionDefinition.PROPAGATION_SUPPORTS;
    }
  }

  /**
   * Considers only JDBC and JPA. Other resources prove nothing, because a message broker's open
   * transaction has no callbacks either.
   */
  private static boolean belongsToDatabaseTransaction(Object resource) {
    if (HAS_JDBC && resource instanceof ConnectionHolder connection) {
      return connection.isSynchronizedWithTransaction();
    }
    return HAS_JPA
        && resource instanceof EntityManagerHolder entities
        && entities.isSynchronizedWithTransaction();
  }

  static boolean isPresent(String name) {
    return ClassUtils.isPresent(name, Transactions.class.getClassLoader());
  }
}
