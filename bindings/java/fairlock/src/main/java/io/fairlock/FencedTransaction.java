package io.fairlock;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import javax.sql.DataSource;
import org.jspecify.annotations.Nullable;

/**
 * Runs JDBC transactions that the database refuses once a later holder has claimed the lock's key.
 * It supports PostgreSQL, MySQL, MariaDB and SQLite, and needs the table {@code fairlock_fence}
 * from docs/fencing.md. See "Fenced transactions" in docs/semantics.md.
 *
 * <pre>{@code
 * try (var lock = client.lock("invoice:42")) {
 *   var fenced = FencedTransaction.of(lock);
 *   Invoice invoice = fenced.execute(dataSource, connection -> load(connection, 42));
 *   byte[] pdf = render(invoice);
 *   fenced.execute(dataSource, connection -> save(connection, invoice, pdf));
 * }
 * }</pre>
 */
public final class FencedTransaction {
  private final LockHandle lock;

  private FencedTransaction(LockHandle lock) {
    this.lock = Objects.requireNonNull(lock);
  }

  /**
   * The work of a transaction. It must not commit, roll back or close the connection.
   *
   * @param <T> the type of the result
   */
  @FunctionalInterface
  public interface Body<T extends @Nullable Object> {
    /** Does the work. An exception rolls the transaction back. */
    T run(Connection connection) throws SQLException;
  }

  /** Returns the fenced transactions of {@code lock}. */
  public static FencedTransaction of(LockHandle lock) {
    return new FencedTransaction(lock);
  }

  /**
   * Returns the fenced transactions of this thread's current grant of {@code lock}.
   *
   * @throws IllegalMonitorStateException if this thread has no outstanding unlock
   */
  public static FencedTransaction of(FencedLock lock) {
    return new FencedTransaction(lock.handle());
  }

  /** Returns the lock's {@link LockHandle#token}, even after a loss. */
  public long token() {
    return lock.token();
  }

  /** Like {@link #execute(Connection, Body)}, with a connection that it borrows for this call. */
  public <T extends @Nullable Object> T execute(DataSource dataSource, Body<T> body)
      throws SQLException {
    try (Connection connection = dataSource.getConnection()) {
      return execute(connection, body);
    }
  }

  /**
   * Claims the lock's keys, runs {@code body} in a new transaction, commits and returns its result.
   * The transaction has the connection's isolation level. The database closes the connection if it
   * is idle for a whole lease, except in SQLite.
   *
   * @throws StaleTokenException if a later holder has claimed a key; nothing is written
   * @throws IllegalArgumentException if the connection has an open transaction, or the lock is
   *     shared, a permit, released or detached
   * @throws IllegalStateException if the table is missing
   */
  public <T extends @Nullable Object> T execute(Connection connection, Body<T> body)
      throws SQLException {
    Steps steps = steps(connection);
    if (steps.dialect.inTransaction(connection)) {
      throw new IllegalArgumentException(
          "a fenced transaction cannot run inside an open transaction; end that first");
    }
    // The claim commits on its own, so that a rollback of the body cannot undo it.
    steps.inTransaction(same -> steps.claim());
    return steps.inTransaction(same -> steps.check(body));
  }

  /**
   * For a framework that manages transactions: makes the database close the connection if it is
   * idle for a lease. Call it first in the transactions of {@link #claim} and {@link #check}, and
   * close the result after the commit or rollback.
   */
  public AutoCloseable limitIdleTime(Connection connection) throws SQLException {
    return steps(connection).limitIdleTime();
  }

  /**
   * The first step of {@code execute}, for a framework that manages transactions. Call it in a new
   * transaction, commit that, and continue with {@link #check}.
   */
  public void claim(Connection connection) throws SQLException {
    steps(connection).claim();
  }

  /**
   * The second step, after {@link #claim}: runs {@code body} unless a token is stale. Call it in
   * another new transaction before any query, and commit that, or roll it back if this throws.
   */
  public <T extends @Nullable Object> T check(Connection connection, Body<T> body)
      throws SQLException {
    return steps(connection).check(body);
  }

  private Steps steps(Connection connection) throws SQLException {
    Reply reply = lock.fenceRows();
    List<Row> rows = reply.list(row -> new Row(row.array(), row.number()));
    return new Steps(connection, Dialect.of(connection), lock.keys(), rows, reply.duration());
  }

  private record Row(byte[] name, long token) {}

  /** The keys are in the order of the rows, and have no namespace. */
  private record Steps(
      Connection connection, Dialect dialect, List<String> keys, List<Row> rows, Duration lease) {

    <T extends @Nullable Object> T inTransaction(Body<T> work) throws SQLException {
      boolean autoCommit = connection.getAutoCommit();
      connection.setAutoCommit(false);
      T result;
      try (var limit = limitIdleTime()) {
        result = work.run(connection);
        connection.commit();
      } catch (Throwable e) {
        try {
          connection.rollback();
          // This would commit if the rollback had failed.
          connection.setAutoCommit(autoCommit);
        } catch (SQLException failure) {
          e.addSuppressed(failure);
        }
        throw e;
      }
      connection.setAutoCommit(autoCommit);
      return result;
    }

    Dialect.Undo limitIdleTime() throws SQLException {
      return dialect.limitIdleTime(connection, lease);
    }

    @Nullable Void claim() throws SQLException {
      try {
        for (Row row : rows) {
          Dialect.execute(connection, dialect.claim(), row.name, row.token);
        }
        return null;
      } catch (SQLException e) {
        if (dialect.isMissingTable(e)) {
          throw new IllegalStateException(
              "the fence table is missing; create it with: " + dialect.table, e);
        }
        throw e;
      }
    }

    <T extends @Nullable Object> T check(Body<T> body) throws SQLException {
      checkTokens();
      T result = body.run(connection);
      // If the body has swallowed an error, PostgreSQL's commit would silently roll back, and
      // after a deadlock, MySQL's would commit a new transaction that has no fence.
      checkTokens();
      return result;
    }

    private void checkTokens() throws SQLException {
      for (int i = 0; i < rows.size(); i++) {
        Row row = rows.get(i);
        if (!Dialect.execute(connection, dialect.check(), row.name, row.token)) {
          String message =
              "stale fencing token %s: another holder has claimed key \"%s\""
                  .formatted(row.token, keys.get(i));
          throw new StaleTokenException(new FairlockException.Details(message, keys.get(i), false));
        }
      }
    }
  }
}
