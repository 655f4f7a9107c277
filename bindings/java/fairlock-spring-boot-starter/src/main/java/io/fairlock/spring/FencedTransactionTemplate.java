package io.fairlock.spring;

import io.fairlock.FencedLock;
import io.fairlock.FencedTransaction;
import io.fairlock.LockHandle;
import io.fairlock.StaleTokenException;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.jspecify.annotations.Nullable;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.ResourceTransactionManager;
import org.springframework.transaction.support.TransactionCallback;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Runs a {@link FencedTransaction} through Spring's transaction manager for JDBC or JPA, so that
 * repositories and {@code @Transactional} methods take part in it. The starter creates one from the
 * application's {@link TransactionTemplate}.
 *
 * <pre>{@code
 * try (var lock = client.lock("invoice:42")) {
 *   Invoice invoice = fenced.execute(lock, status -> invoices.findById(42).orElseThrow());
 *   invoice.setPdf(render(invoice));
 *   fenced.execute(lock, status -> invoices.save(invoice));
 * }
 * }</pre>
 *
 * <p>An open-in-view {@code EntityManager} keeps its entities between calls with one lock, as it
 * does between plain transactions. It must have none at the first call, because they may be stale.
 * Only Hibernate reveals that, so other providers need open-in-view turned off. A second-level
 * cache is not cleared. On MySQL, Hibernate must keep its connection after a commit, as it does by
 * default in Spring, or the connection returns to the pool with the idle limit.
 */
public final class FencedTransactionTemplate {
  private final TransactionTemplate transactions;

  /** Uses the manager, the isolation level and the timeout of {@code template}. */
  public FencedTransactionTemplate(TransactionTemplate template) {
    transactions = new TransactionTemplate(template.getTransactionManager(), template);
    transactions.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
  }

  /**
   * Claims the lock's keys, runs {@code body} in a new transaction, commits and returns its result.
   *
   * @throws StaleTokenException if a later holder has claimed a key; nothing is written
   * @throws IllegalArgumentException if a transaction is active, or the lock is shared, a permit,
   *     released or detached
   * @throws IllegalStateException if the table is missing, the manager has no JDBC connection, or
   *     an open-in-view {@code EntityManager} has entities from before the lock's first call
   */
  public <T extends @Nullable Object> T execute(LockHandle lock, TransactionCallback<T> body) {
    return execute(FencedTransaction.of(lock), body);
  }

  /** Like {@link #execute(LockHandle, TransactionCallback)}, for a lock that this thread holds. */
  public <T extends @Nullable Object> T execute(FencedLock lock, TransactionCallback<T> body) {
    return execute(FencedTransaction.of(lock), body);
  }

  private <T extends @Nullable Object> T execute(
      FencedTransaction fenced, TransactionCallback<T> body) {
    if (TransactionSynchronizationManager.isActualTransactionActive()) {
      throw new IllegalArgumentException(
          "a fenced transaction cannot run inside an open transaction;"
              + " remove @Transactional from this method and its callers");
    }
    PlatformTransactionManager manager = transactions.getTransactionManager();
    DataSource dataSource = dataSource(manager);
    Step<@Nullable Void> claim =
        (connection, status) -> {
          fenced.claim(connection);
          return null;
        };
    OpenInView.claim(manager, fenced.token(), () -> inTransaction(fenced, dataSource, claim));
    return inTransaction(
        fenced,
        dataSource,
        (connection, status) -> fenced.check(connection, same -> body.doInTransaction(status)));
  }

  /** Spring calls this after the commit or rollback, and before it releases the connection. */
  private record ResetLimit(AutoCloseable limit) implements TransactionSynchronization {
    @Override
    public void afterCompletion(int status) {
      try {
        limit.close();
      } catch (Exception e) {
        throw new IllegalStateException("cannot reset the connection's idle limit", e);
      }
    }
  }

  private interface Step<T extends @Nullable Object> {
    T run(Connection connection, TransactionStatus status) throws SQLException;
  }

  private <T extends @Nullable Object> T inTransaction(
      FencedTransaction fenced, DataSource dataSource, Step<T> step) {
    return transactions.execute(
        status -> {
          // The fence would protect nothing on a connection other than the transaction's.
          if (!TransactionSynchronizationManager.hasResource(dataSource)) {
            throw unsupported(transactions.getTransactionManager());
          }
          ConnectionCallback<T> callback =
              connection -> {
                // JdbcTemplate's proxy would refuse the reset once the transaction has timed out.
                var limit = fenced.limitIdleTime(DataSourceUtils.getTargetConnection(connection));
                TransactionSynchronizationManager.registerSynchronization(new ResetLimit(limit));
                return step.run(connection, status);
              };
          return new JdbcTemplate(dataSource).execute(callback);
        });
  }

  private static DataSource dataSource(@Nullable PlatformTransactionManager manager) {
    if (manager instanceof ResourceTransactionManager resources
        && resources.getResourceFactory() instanceof DataSource dataSource) {
      return dataSource;
    }
    if (Transactions.HAS_JPA
        && manager instanceof JpaTransactionManager jpa
        && jpa.getDataSource() != null) {
      return jpa.getDataSource();
    }
    throw unsupported(manager);
  }

  private static IllegalStateException unsupported(@Nullable PlatformTransactionManager manager) {
    return new IllegalStateException(
        "a fenced transaction needs a transaction manager with a JDBC connection, got " + manager);
  }
}
