package io.fairlock;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Locale;
import java.util.Objects;
import java.util.Set;
import javax.sql.DataSource;
import org.jspecify.annotations.Nullable;

/**
 * Runs JDBC transactions that the database refuses once a later holder has claimed the lock's key.
 * It supports PostgreSQL, MySQL, MariaDB and SQLite, and needs the table {@code fairlock_fence}
 * from docs/fencing.md. See "Fenced transactions" in docs/semantics.md. For a library that manages
 * its own transactions, use {@link LockHandle#fenceSql}.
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
  /** The innermost transaction whose body this thread is running. */
  private static final ThreadLocal<@Nullable Steps> ENCLOSING = new ThreadLocal<>();

  private final LockHandle lock;

  private FencedTransaction(LockHandle lock) {
    this.lock = Objects.requireNonNull(lock);
  }

  /**
   * The work of a transaction. It must not commit, roll back or close the connection. Only that
   * connection is fenced.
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

  /**
   * Like {@link #execute(Connection, Body)}, with a connection that it borrows for this call. A
   * grant claims once for each data source.
   */
  public <T extends @Nullable Object> T execute(DataSource dataSource, Body<T> body)
      throws SQLException {
    // Check before borrowing, because the pool may have no second connection for a nested call.
    refuseNesting(dataSource);

    try (Connection connection = dataSource.getConnection()) {
      // Without autocommit, HikariCP leaves the setup of a new connection in an open transaction.
      // It restores the mode itself. Another data source may lend out the caller's transaction.
      boolean isFromHikari = connection.getClass().getName().startsWith("com.zaxxer.hikari.");
      if (isFromHikari) {
        connection.setAutoCommit(true);
      }
      return steps(dataSource, connection).execute(body);
    }
  }

  /**
   * Runs {@code body} in a new transaction, commits and returns its result. A grant's first call on
   * a connection claims the lock's keys. The transaction has the connection's isolation level. The
   * database closes the connection if it is idle for a whole lease, except in SQLite. If a rollback
   * fails, this method closes the connection.
   *
   * @throws StaleTokenException if the table has another token for a key; nothing is written
   * @throws IllegalArgumentException if the connection has an open transaction, the call is nested
   *     in another for the same database, or the lock is shared, a permit, released or detached
   * @throws IllegalStateException if the table is missing or invalid, the wait for an earlier
   *     holder's transaction times out, or {@code body} ends the transaction
   */
  public <T extends @Nullable Object> T execute(Connection connection, Body<T> body)
      throws SQLException {
    return steps(connection, connection).execute(body);
  }

  /**
   * Not part of the API: it is public only for the Spring Boot starter.
   *
   * @hidden
   */
  public Steps steps(Object source, Connection connection) throws SQLException {
    return new Steps(lock, source, connection);
  }

  /**
   * Throws inside another fenced transaction on the same database, because the nested one could
   * wait for a row that the outer one has locked.
   *
   * @param database a data source or a URL
   */
  private static void refuseNesting(Object database) {
    for (Steps outer = ENCLOSING.get(); outer != null; outer = outer.enclosing) {
      if (outer.source == database || outer.url.equals(database)) {
        throw new IllegalArgumentException(
            "fenced transactions cannot be nested; use the connection of the open transaction");
      }
    }
  }

  /**
   * Not part of the API: runs the statements of one transaction.
   *
   * @hidden
   */
  public static final class Steps {
    /** The SQLSTATE of a statement that is not allowed inside a transaction. */
    private static final String ACTIVE_TRANSACTION = "25001";

    /** The core explains an error with this text as a transaction that its body has ended. */
    private static final String TRANSACTION_MARKER = "fairlock_transaction";

    private final @Nullable Steps enclosing = ENCLOSING.get();
    private final LockHandle lock;

    /** The data source, or the connection itself if the caller supplied that. */
    private final Object source;

    private final Connection connection;
    private final String url;
    private final String dialect;
    private final FenceSql sql;

    /** Runs after the check, to prepare {@link #verify}. */
    private final @Nullable String mark;

    /** Runs before the commit, and fails unless the transaction is the one that was checked. */
    private final String verify;

    private Steps(LockHandle lock, Object source, Connection connection) throws SQLException {
      this.lock = lock;
      this.source = source;
      this.connection = connection;

      // One data source may route to several databases.
      url = String.valueOf(connection.getMetaData().getURL());
      refuseNesting(url);
      dialect = connection.getMetaData().getDatabaseProductName().toLowerCase(Locale.ROOT);

      Value statements = lock.fenceStatements(dialect);
      sql = FenceSql.read(statements);
      mark = statements.field("mark").optional(Value::text);
      verify = statements.field("verify").text();
    }

    /** Claims in autocommit mode, unless the grant already has. Returns whether it did so now. */
    public boolean claim() throws SQLException {
      Set<String> claimed = lock.claimedUrls(source);
      if (claimed.contains(url)) {
        return false;
      }

      boolean autoCommit = connection.getAutoCommit();
      connection.setAutoCommit(true);
      try (Undo undo = () -> connection.setAutoCommit(autoCommit)) {
        run(sql.claim());
      }

      claimed.add(url);
      return true;
    }

    /** Runs {@code body} in the connection's new transaction, unless a token is stale. */
    public <T extends @Nullable Object> T check(Body<T> body) throws SQLException {
      run(sql.check());
      if (mark != null) {
        run(mark);
      }

      ENCLOSING.set(this);
      try (Undo undo = () -> ENCLOSING.set(enclosing)) {
        T result = body.run(connection);
        // If the body has swallowed an error, PostgreSQL's commit would silently roll back, and
        // after a deadlock, MySQL's would commit a new transaction that has no fence.
        run(verify);
        return result;
      }
    }

    /** Rolls back, or else closes the connection so that nothing can join the transaction. */
    public void rollBack(Connection target) throws SQLException {
      try {
        target.rollback();
      } catch (SQLException e) {
        // A pool would reuse a connection that is only closed, and SQLite ignores an abort.
        try (target;
            Undo abort = () -> target.abort(Runnable::run)) {
          throw e;
        }
      }
    }

    /** Restores the connection's idle limit, after the commit or rollback. */
    public void reset(Connection target) throws SQLException {
      if (sql.reset() != null) {
        try (var statement = target.createStatement()) {
          statement.execute(sql.reset());
        }
      }
    }

    private <T extends @Nullable Object> T execute(Body<T> body) throws SQLException {
      if (inTransaction()) {
        throw new IllegalArgumentException(
            "a fenced transaction cannot run inside an open transaction; end that first");
      }

      claim();

      boolean autoCommit = connection.getAutoCommit();
      connection.setAutoCommit(false);
      T result;
      try {
        result = check(unguarded -> body.run(guardedConnection()));
        connection.commit();
      } catch (Throwable e) {
        rollBackAfter(e, autoCommit);
        throw e;
      }

      restoreAfterCommit(autoCommit);
      return result;
    }

    /** Rolls back and restores the connection. An error in doing so is added to {@code cause}. */
    private void rollBackAfter(Throwable cause, boolean autoCommit) {
      try {
        rollBack(connection);
        // This would commit if the rollback had failed.
        connection.setAutoCommit(autoCommit);
        reset(connection);
      } catch (SQLException e) {
        cause.addSuppressed(e);
      }
    }

    private void restoreAfterCommit(boolean autoCommit) {
      try {
        connection.setAutoCommit(autoCommit);
        reset(connection);
      } catch (SQLException e) {
        // An exception would make the caller repeat a write that has committed.
        System.getLogger("io.fairlock")
            .log(System.Logger.Level.WARNING, "cannot restore the connection after a commit", e);
      }
    }

    /**
     * Returns whether the connection has an open transaction. JDBC has no such query, so this tries
     * a change that is allowed only between transactions.
     */
    private boolean inTransaction() throws SQLException {
      try {
        switch (dialect) {
          case "postgresql" -> connection.setReadOnly(connection.isReadOnly());
          case "mysql", "mariadb" -> run("SET TRANSACTION READ WRITE");
          default -> {
            // Without autocommit, SQLite's driver always has a transaction open.
            return !connection.getAutoCommit();
          }
        }
        return false;
      } catch (SQLException e) {
        if (ACTIVE_TRANSACTION.equals(e.getSQLState())) {
          return true;
        }
        throw e;
      }
    }

    /** Returns a connection that rolls back and throws if the body tries to end the transaction. */
    private Connection guardedConnection() {
      Class<?>[] types = {Connection.class};
      return (Connection)
          Proxy.newProxyInstance(getClass().getClassLoader(), types, this::invokeGuarded);
    }

    private @Nullable Object invokeGuarded(
        Object proxy, Method method, Object @Nullable [] arguments) throws Throwable {
      if (endsTransaction(method, arguments)) {
        connection.rollback();
        throw new IllegalStateException(lock.explainFenceError(dialect, TRANSACTION_MARKER));
      }

      if (method.getName().equals("equals")) {
        return proxy == arguments[0];
      }

      try {
        return method.invoke(connection, arguments);
      } catch (InvocationTargetException e) {
        throw e.getCause();
      }
    }

    private static boolean endsTransaction(Method method, Object @Nullable [] arguments) {
      return switch (method.getName()) {
        case "commit", "close" -> true;
        // With an argument, it rolls back only to a savepoint.
        case "rollback" -> arguments == null;
        case "setAutoCommit" -> (boolean) arguments[0];
        default -> false;
      };
    }

    /**
     * Runs a statement of the fence and translates its errors. It is not prepared, so it stays out
     * of the driver's cache of prepared statements.
     */
    private void run(String text) throws SQLException {
      try (var statement = connection.createStatement()) {
        statement.execute(text);
      } catch (SQLException e) {
        String explanation;
        try {
          explanation = lock.explainFenceError(dialect, e.getSQLState() + " " + e.getMessage());
        } catch (StaleTokenException | IllegalArgumentException staleOrReleased) {
          staleOrReleased.initCause(e);
          throw staleOrReleased;
        }

        if (explanation != null) {
          throw new IllegalStateException(explanation, e);
        }
        throw e;
      }
    }
  }

  /** Lets try-with-resources undo a change, so that a failure to do so hides no earlier one. */
  private interface Undo extends AutoCloseable {
    @Override
    void close() throws SQLException;
  }
}
