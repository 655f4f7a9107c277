package io.fairlock.spring;

import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Inspects the transactions of the current thread. Spring's transaction, test, JDBC and JPA modules
 * are optional, so their classes are used only after checking that they are present.
 */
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
  static boolean isOpenOrCompleting() {
    return HAS_TRANSACTIONS
        && (TransactionSynchronizationManager.isActualTransactionActive() || isCompleting());
  }

  /**
   * Returns whether this thread is running a transaction's {@code afterCompletion} callbacks, which
   * include its after-commit event listeners. Spring has no query for that state. During those
   * callbacks, synchronization is inactive but the transaction is still bound to the thread.
   */
  static boolean isCompleting() {
    if (!HAS_TRANSACTIONS || TransactionSynchronizationManager.isSynchronizationActive()) {
      return false;
    }

    // If an earlier listener has run a transaction of its own, Spring has cleared the flag for an
    // active transaction. It has restored the completed transaction's resources, though, so look
    // for those too.
    return TransactionSynchronizationManager.isActualTransactionActive()
        || TransactionSynchronizationManager.getResourceMap().values().stream()
            .anyMatch(Transactions::belongsToDatabaseTransaction);
  }

  /** Returns whether this thread has a transaction only because its test is transactional. */
  static boolean belongsToTest() {
    return HAS_TRANSACTIONS
        && HAS_TESTS
        && TestTransaction.isActive()
        && !Aspect.isInTransactionalMethod();
  }

  /** Exists only to call the protected static method {@code currentTransactionInfo}. */
  private abstract static class Aspect extends TransactionAspectSupport {
    /**
     * Returns whether the thread is in a {@code @Transactional} method. Only the innermost such
     * method is examined. It does not count if its propagation is {@code SUPPORTS}, because it then
     * merely joins its caller's transaction.
     */
    static boolean isInTransactionalMethod() {
      TransactionInfo info = currentTransactionInfo();
      TransactionDefinition definition = info == null ? null : info.getTransactionAttribute();
      return definition != null
          && definition.getPropagationBehavior() != TransactionDefinition.PROPAGATION_SUPPORTS;
    }
  }

  /**
   * Returns whether a bound resource is part of a JDBC or JPA transaction. Other resources are
   * ignored: a message broker's transaction runs without synchronization even while it is open, so
   * {@link #isCompleting} would mistake it for a completed transaction.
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
