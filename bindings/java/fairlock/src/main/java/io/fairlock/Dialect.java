package io.fairlock;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;

/** What a fenced transaction does differently in each database. The SQL is from docs/fencing.md. */
enum Dialect {
  POSTGRESQL("CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL)"),
  MYSQL(
      """
      CREATE TABLE fairlock_fence (name varbinary(512) PRIMARY KEY, token bigint NOT NULL)
      ENGINE = InnoDB
      """),
  SQLITE("CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)");

  private static final long MAX_IDLE_SECONDS = Duration.ofDays(1).toSeconds();
  private static final String ACTIVE_TRANSACTION = "25001";

  final String table;

  Dialect(String table) {
    this.table = table.strip();
  }

  /** Lets try-with-resources undo a change, so that a failure to do so hides no earlier one. */
  interface Undo extends AutoCloseable {
    @Override
    void close() throws SQLException;
  }

  static Dialect of(Connection connection) throws SQLException {
    String product = connection.getMetaData().getDatabaseProductName();
    return switch (product) {
      case "PostgreSQL" -> POSTGRESQL;
      case "MySQL", "MariaDB" -> MYSQL;
      case "SQLite" -> SQLITE;
      default ->
          throw new IllegalArgumentException(
              "a fenced transaction needs PostgreSQL, MySQL, MariaDB or SQLite, got " + product);
    };
  }

  String claim() {
    return this == MYSQL
        ? """
        INSERT INTO fairlock_fence (name, token) VALUES (?, ?)
        ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))
        """
        : """
        INSERT INTO fairlock_fence (name, token) VALUES (?, ?) ON CONFLICT (name)
        DO UPDATE SET token = excluded.token WHERE fairlock_fence.token < excluded.token
        """;
  }

  String check() {
    return this == SQLITE
        ? "UPDATE fairlock_fence SET token = token WHERE name = ? AND token = ? RETURNING token"
        : "SELECT token FROM fairlock_fence WHERE name = ? AND token = ? FOR UPDATE";
  }

  /** Makes the database end the transaction if it is idle for a lease. */
  Undo limitIdleTime(Connection connection, Duration lease) throws SQLException {
    long seconds = Math.min(lease.plusSeconds(1).minusNanos(1).toSeconds(), MAX_IDLE_SECONDS);
    if (this == POSTGRESQL) {
      String limit =
          """
          SELECT set_config('tcp_user_timeout',
            set_config('idle_in_transaction_session_timeout', ?, true), true)
          """;
      execute(connection, limit, seconds + "s");
    } else if (this == MYSQL) {
      String limit =
          "SET @fairlock_wait_timeout = @@SESSION.wait_timeout, SESSION wait_timeout = ?";
      execute(connection, limit, seconds);
      return () -> execute(connection, "SET SESSION wait_timeout = @fairlock_wait_timeout");
    }
    return () -> {};
  }

  /** JDBC cannot ask this, so it tries a change that is allowed only between transactions. */
  boolean inTransaction(Connection connection) throws SQLException {
    try {
      if (this == POSTGRESQL) {
        connection.setReadOnly(connection.isReadOnly());
      } else if (this == MYSQL) {
        execute(connection, "SET TRANSACTION READ WRITE");
      }
      // Without autocommit, SQLite's driver always has a transaction open.
      return this == SQLITE && !connection.getAutoCommit();
    } catch (SQLException e) {
      if (ACTIVE_TRANSACTION.equals(e.getSQLState())) {
        return true;
      }
      throw e;
    }
  }

  boolean isMissingTable(SQLException e) {
    return switch (this) {
      case POSTGRESQL -> "42P01".equals(e.getSQLState());
      case MYSQL -> "42S02".equals(e.getSQLState());
      case SQLITE -> String.valueOf(e.getMessage()).contains("no such table");
    };
  }

  /** Returns whether the statement returned a row. */
  static boolean execute(Connection connection, String sql, Object... values) throws SQLException {
    try (var statement = connection.prepareStatement(sql)) {
      for (int i = 0; i < values.length; i++) {
        statement.setObject(i + 1, values[i]);
      }
      return statement.execute() && statement.getResultSet().next();
    }
  }
}
