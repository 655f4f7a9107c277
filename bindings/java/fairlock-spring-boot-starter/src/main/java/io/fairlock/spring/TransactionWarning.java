package io.fairlock.spring;

import java.lang.StackWalker.StackFrame;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.jspecify.annotations.Nullable;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A {@code beforeAcquire} hook that warns if a lock is acquired inside a transaction, or while an
 * open-in-view entity manager may hold entities. Both can lose updates although the lock works. It
 * warns once for each call site and transaction name.
 */
final class TransactionWarning implements Runnable {
  private static final System.Logger LOGGER = System.getLogger("io.fairlock");

  /**
   * Bounds {@link #logged}, because an application can generate any number of transaction names.
   */
  private static final int MAX_WARNINGS = 100;

  private final Set<Warning> logged = ConcurrentHashMap.newKeySet();

  /**
   * Identifies a warning that has been logged. Several methods may lock through the same line of a
   * utility class, so the transaction's name is included to tell them apart.
   */
  private record Warning(String message, @Nullable String transaction, String caller) {}

  @Override
  public void run() {
    if (Transactions.belongsToTest()) {
      return;
    }

    if (Transactions.isOpenOrCompleting()) {
      warn(
          "a lock is being acquired inside a transaction, which can lose updates by reading before"
              + " the acquire or committing after the release; lock first, for example with @Locked"
              + " on the outermost @Transactional method, or use FencedTransactionTemplate; in a"
              + " listener that runs after the commit, write only with REQUIRES_NEW");
    } else if (OpenInView.mayHaveEntities()) {
      warn(
          "a lock is being acquired while an open-in-view EntityManager is bound, which can lose"
              + " updates by returning entities that it loaded before the lock; "
              + OpenInView.REMEDY);
    }
  }

  private void warn(String message) {
    if (logged.size() >= MAX_WARNINGS) {
      return;
    }

    String transaction = TransactionSynchronizationManager.getCurrentTransactionName();
    boolean isNew = logged.add(new Warning(message, transaction, caller()));
    if (isNew) {
      LOGGER.log(System.Logger.Level.WARNING, message, new Throwable("the lock is acquired here"));
    }
  }

  /** Returns the class and line of the innermost frame that belongs to the application. */
  private static String caller() {
    return StackWalker.getInstance()
        .walk(frames -> frames.filter(TransactionWarning::isApplication).findFirst())
        .map(frame -> frame.getClassName() + ":" + frame.getLineNumber())
        .orElse("");
  }

  private static boolean isApplication(StackFrame frame) {
    String name = frame.getClassName();
    return !name.startsWith("io.fairlock.")
        && !name.startsWith("org.springframework.")
        && !name.startsWith("java.");
  }
}
