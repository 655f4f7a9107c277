package io.fairlock.spring;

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
        && (TransactionSynchronizationManager.isActualTransactionActive()
            || TransactionSynchronizationManager.isSynchronizationActive());
  }

  static boolean isPresent(String name) {
    return ClassUtils.isPresent(name, Transactions.class.getClassLoader());
  }
}
