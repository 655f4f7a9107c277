package io.fairlock.spring;

import java.util.concurrent.atomic.AtomicBoolean;

/** Warns once about each way in which Spring makes a correct lock lose updates. */
final class TransactionWarning implements Runnable {
  private static final System.Logger LOGGER = System.getLogger("io.fairlock");

  private final AtomicBoolean warnedOfTransaction = new AtomicBoolean();
  private final AtomicBoolean warnedOfEntityManager = new AtomicBoolean();

  @Override
  public void run() {
    if (Transactions.belongsToTest()) {
      return;
    }
    if (Transactions.isOpen()) {
      warn(
          warnedOfTransaction,
          "a lock is being acquired inside a transaction, which can lose updates by reading before"
              + " the acquire or committing after the release; lock first, for example with @Locked"
              + " on the outermost @Transactional method, or use FencedTransactionTemplate; in a"
              + " listener that runs after the commit, write only with REQUIRES_NEW");
    } else if (OpenInView.mayHaveEntities()) {
      warn(
          warnedOfEntityManager,
          "a lock is being acquired while an open-in-view EntityManager is bound, which can lose"
              + " updates by returning entities that it loaded before the lock; "
              + OpenInView.REMEDY);
    }
  }

  private static void warn(AtomicBoolean warned, String message) {
    if (warned.compareAndSet(false, true)) {
      LOGGER.log(System.Logger.Level.WARNING, message, new Throwable("the lock is acquired here"));
    }
  }
}
