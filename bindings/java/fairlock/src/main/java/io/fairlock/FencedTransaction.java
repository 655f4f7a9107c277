package io.fairlock;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Locale;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;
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
    refuseNesting(outer -> outer.source == dataSource);

    try (Connection connection = dataSource.getConnection()) {
      // If autocommit is off, HikariCP leaves the setup of a new connection in an open transaction,
      // which execute would refuse. Turning autocommit on ends that transaction, and the pool
      // restores the mode when the connection is returned. Other data sources are left alone,
      // because their open transaction may be the caller's.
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
   * @param source the data source of {@code connection}, or else the connection itself
   * @hidden
   */
  public Steps steps(Object source, Connection connection) throws SQLException {
    return new Steps(lock, source, connection);
  }

  /**
   * Throws if this thread is inside another fenced transaction on the same database. The nested
   * transaction could wait for a row that the outer transaction has locked, and so deadlock.
   */
  private static void refuseNesting(Predicate<Steps> isSameDatabase) {
    for (Steps outer = ENCLOSING.get(); outer != null; outer = outer.enclosing) {
      if (isSameDatabase.test(outer)) {
        throw new IllegalArgumentException(
            "fenced transactions cannot be nested; use the connection of the open transaction");
      }
    }
  }

  /**
   * Not part of the API: the steps of one fenced transaction. {@link #execute} runs them for plain
   * JDBC, and the Spring Boot starter runs them around Spring's transaction manager.
   *
   * <ol>
   *   <li>{@link #claimIfNeeded} writes the grant's tokens to the fence table, and commits. From
   *       then on, the database refuses the transactions of earlier holders.
   *   <li>The caller begins a transaction.
   *   <li>{@link #checkAndRun} fails if the table has other tokens. Otherwise it locks their rows,
   *       runs the body, and verifies that the body has not ended the transaction.
   *   <li>The caller commits, or calls {@link #rollBack}.
   *   <li>On MySQL, {@link #reset} restores the time for which the connection may be idle. The
   *       check has capped this idle limit at the lease, rounded up to whole seconds.
   * </ol>
   *
   * @hidden
   */
  public static final class Steps {
    /** The SQLSTATE of a statement that is not allowed inside a transaction. */
    private static final String ACTIVE_TRANSACTION = "25001";

    /**
     * The name of the savepoint or setting that marks the checked transaction. The core explains an
     * error that contains this name as a transaction that ended early.
     */
    private static final String TRANSACTION_MARKER = "fairlock_transaction";

    /** The transaction inside whose body this one was created, if any. */
    private final @Nullable Steps enclosing = ENCLOSING.get();

    private final LockHandle lock;

    /** The data source, or the connection itself if the caller supplied a connection. */
    private final Object source;

    private final Connection connection;
    private final String url;
    private final String dialect;
    private final FenceSql sql;

    /**
     * Runs after the check, and marks the transaction for {@link #verify}. It is null if the check
     * sets the mark itself.
     */
    private final @Nullable String mark;

    /** Runs before the commit, and fails unless the transaction is the one that was checked. */
    private final String verify;

    private Steps(LockHandle lock, Object source, Connection connection) throws SQLException {
      this.lock = lock;
      this.source = source;
      this.connection = connection;

      // One data source may route to several databases, so the URL identifies the database.
      url = String.valueOf(connection.getMetaData().getURL());
      refuseNesting(outer -> outer.url.equals(url));
      dialect = connection.getMetaData().getDatabaseProductName().toLowerCase(Locale.ROOT);

      Value statements = lock.fenceStatements(dialect);
      sql = FenceSql.read(statements);
      mark = statements.field("mark").optional(Value::text);
      verify = statements.field("verify").text();
    }

    /**
     * Claims the lock's keys, unless the grant has already claimed them in this database. Returns
     * whether this call ran the claim. The claim needs autocommit mode, and turning that mode on
     * commits an open transaction.
     */
    public boolean claimIfNeeded() throws SQLException {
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

    /**
     * Checks the tokens, runs {@code body} and returns its result. The caller must have begun a
     * transaction on the connection, and must end it afterwards.
     *
     * @throws StaleTokenException if a token is stale, in which case {@code body} does not run
     */
    public <T extends @Nullable Object> T checkAndRun(Body<T> body) throws SQLException {
      run(sql.check());
      if (mark != null) {
        run(mark);
      }

      ENCLOSING.set(this);
      try (Undo undo = () -> ENCLOSING.set(enclosing)) {
        T result = body.run(connection);
        // The body may have swallowed an error. PostgreSQL's commit would then silently roll back.
        // After a deadlock, MySQL's commit would apply to a new transaction that has no fence. This
        // statement fails in both cases, so that the caller does not commit.
        run(verify);
        return result;
      }
    }

    /**
     * Rolls back. If that fails, this closes the connection, so that no later work can join the
     * open transaction, and rethrows the error.
     *
     * @param target this transaction's connection, or the connection behind its proxy
     */
    public void rollBack(Connection target) throws SQLException {
      try {
        target.rollback();
      } catch (SQLException e) {
        // Abort the connection and then close it. Both are needed: a pool would reuse a connection
        // that is only closed, and SQLite ignores an abort. The try statement adds their errors to
        // e as suppressed exceptions.
        try (target;
            Undo abort = () -> target.abort(Runnable::run)) {
          throw e;
        }
      }
    }

    /**
     * Restores the connection's idle limit, after the commit or rollback.
     *
     * @param target as for {@link #rollBack}
     */
    public void reset(Connection target) throws SQLException {
      if (sql.reset() != null) {
        try (var statement = target.createStatement()) {
          statement.execute(sql.reset());
        }
      }
    }

    /** Runs all steps on a connection that has no open transaction. */
    private <T extends @Nullable Object> T execute(Body<T> body) throws SQLException {
      if (inTransaction()) {
        throw new IllegalArgumentException(
            "a fenced transaction cannot run inside an open transaction; end that first");
      }

      claimIfNeeded();

      boolean autoCommit = connection.getAutoCommit();
      connection.setAutoCommit(false);
      T result;
      try {
        result = checkAndRun(unguarded -> body.run(guardedConnection()));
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
        // Restoring autocommit commits an open transaction, so a failed rollback must skip it.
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
        // Only log the error. An exception would make the caller repeat a write that has committed.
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

    /** Handles a call on the proxy of {@link #guardedConnection}. */
    private @Nullable Object invokeGuarded(
        Object proxy, Method method, Object @Nullable [] arguments) throws Throwable {
      if (endsTransaction(method, arguments)) {
        connection.rollback();
        // No statement has failed. Passing the marker as the error yields the same message as when
        // the verify statement finds that the transaction has ended.
        throw new IllegalStateException(lock.explainFenceError(dialect, TRANSACTION_MARKER));
      }

      // If this call were forwarded, the proxy would not be equal to itself.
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
     * Runs a statement of the fence. If the core recognizes the error, this throws {@link
     * StaleTokenException}, or an {@link IllegalStateException} with an explanation. The statement
     * is not prepared, so it stays out of the driver's cache of prepared statements.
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

  /**
   * Undoes a change at the end of a try-with-resources statement. Unlike in a finally block, a
   * failure to undo is added to an earlier exception, and does not replace it.
   */
  private interface Undo extends AutoCloseable {
    @Override
    void close() throws SQLException;
  }
}
