package io.fairlock.spring;

import org.springframework.transaction.support.ResourceHolderSupport;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Inspects the current thread, also in an application without Spring's transactions or JPA. */
final class Transactions {
  private static final boolean HAS_TRANSACTIONS =
      isPresent("org.springframework.transaction.TransactionManager");
  static final boolean HAS_JPA =
      isPresent("org.springframework.orm.jpa.EntityManagerHolder")
          && isPresent("jakarta.persistence.EntityManager");

  private Transactions() {}

  /** Returns whether a transaction is open and accepts callbacks. */
  static boolean isActive() {
    return HAS_TRANSACTIONS
        && TransactionSynchronizationManager.isActualTransactionActive()
        && TransactionSynchronizationManager.isSynchronizationActive();
  }

  /** Returns whether any {@code @Transactional} scope is open, or is running its callbacks. */
  static boolean isInScope() {
    return HAS_TRANSACTIONS
        && (TransactionSynchronizationManager.isSynchronizationActive() || isCompleting());
  }

  /** Returns whether a transaction accepts no more callbacks, but is still bound to the thread. */
  static boolean isCompleting() {
    if (!HAS_TRANSACTIONS || TransactionSynchronizationManager.isSynchronizationActive()) {
      return false;
    }
    // A callback that runs its own transaction clears the flag, but restores the resources.
    return TransactionSynchronizationManager.isActualTransactionActive()
        || TransactionSynchronizationManager.getResourceMap().values().stream()
            .anyMatch(Transactions::belongsToTransaction);
  }

  private static boolean belongsToTransaction(Object resource) {
    return resource instanceof ResourceHolderSupport holder
        && holder.isSynchronizedWithTransaction();
  }

  static boolean isPresent(String name) {
    return ClassUtils.isPresent(name, Transactions.class.getClassLoader());
  }
}
