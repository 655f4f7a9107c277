import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import io.fairlock.FairlockClient;
import io.fairlock.FencedTransaction;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import io.fairlock.StaleTokenException;
import io.fairlock.spring.FencedTransactionTemplate;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.TransactionCallback;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Usage: Worker jdbc|spring URL. holders.py describes the commands. */
class Worker {
  /** How long SQLite waits for another connection's lock. Generous, for a loaded machine. */
  static final int SQLITE_TIMEOUT_MS = 60_000;

  /** How long `cancel` lets the commit run, as holders.py specifies. */
  static final int CANCEL_DELAY_MS = 100;

  final Scanner input = new Scanner(System.in, StandardCharsets.UTF_8);
  final FairlockClient client = FairlockClient.builder().build();
  final boolean spring;
  final URI url;
  HikariDataSource pool;
  TransactionTemplate plain;

  /** The latest transaction that Spring has begun. */
  TransactionStatus transaction;

  LockHandle lock;

  /** The reply to `lost`. */
  CompletableFuture<String> lockEnd;

  /** The reply to `cancel`, which another thread prints while the commit may be blocked. */
  CompletableFuture<Void> cancellation;

  /** Thrown by a transaction's body for the command `rollback`. */
  static class Rollback extends RuntimeException {}

  interface Command {
    String run() throws Exception;
  }

  Worker(boolean spring, URI url) {
    this.spring = spring;
    this.url = url;
    connect(new Properties());
  }

  /** Creates a pool of one connection, with the given properties of HikariCP. */
  void connect(Properties properties) {
    pool = new HikariDataSource();
    new HikariConfig(properties).copyStateTo(pool);
    plain = new TransactionTemplate(new JdbcTransactionManager(pool));

    pool.setJdbcUrl(jdbcUrl());
    pool.setUsername(url.getUserInfo());
    pool.setMaximumPoolSize(1);
  }

  String jdbcUrl() {
    if (url.getScheme().equals("sqlite")) {
      return "jdbc:sqlite:" + url.getPath() + "?busy_timeout=" + SQLITE_TIMEOUT_MS;
    }
    String driver = url.getScheme().replace("mysql", "mariadb");
    return "jdbc:" + driver + "://" + url.getHost() + ":" + url.getPort() + url.getPath();
  }

  public static void main(String[] args) {
    var worker = new Worker(args[0].equals("spring"), URI.create(args[1]));
    System.out.println("ready");

    while (worker.input.hasNextLine()) {
      String line = worker.input.nextLine();
      String reply = reply(() -> worker.run(line));
      if (worker.cancellation == null) {
        System.out.println(reply);
      } else {
        worker.cancellation.join();
        worker.cancellation = null;
      }
    }
  }

  /** Runs a command, and returns the line that answers it. */
  static String reply(Command command) {
    try {
      return "ok " + command.run();
    } catch (Rollback e) {
      return "ok";
    } catch (StaleTokenException e) {
      return "stale " + e.getMessage();
    } catch (Exception e) {
      return "error " + e.toString().replace('\n', ' ');
    }
  }

  /**
   * Runs a command and returns its value. `begin` returns only when its transaction has ended, so
   * its result answers the command that ended it.
   */
  String run(String line) throws Exception {
    String[] parts = line.split(" ", 2);
    String argument = parts.length > 1 ? parts[1] : "";
    switch (parts[0]) {
      case "lock" -> {
        acquire(argument);
        return Long.toString(lock.token());
      }
      case "lost" -> {
        return lockEnd.get();
      }
      case "release" -> lock.release();
      case "begin" -> runTransaction(argument.equals("plain"));
      case "rollback-only" -> transaction.setRollbackOnly();
      case "pool" -> replacePool(argument);
      case "sql" -> {
        try (Connection connection = pool.getConnection()) {
          return sql(connection, line);
        }
      }
      default -> throw new IllegalArgumentException(line);
    }
    return "";
  }

  /** Takes the arguments of `lock`: the keys, the lease and an optional mode. */
  void acquire(String arguments) throws Exception {
    String[] words = arguments.split(" ");
    List<String> keys = List.of(words[0].split(","));
    Duration lease = Duration.ofMillis(Long.parseLong(words[1]));
    boolean isShared = words.length > 2;

    var options = LockOptions.defaults().lease(lease);
    if (isShared) {
      options = options.shared();
    }

    lock = keys.size() > 1 ? client.lockAll(keys, options) : client.lock(keys.get(0), options);
    lockEnd = lock.waitLostAsync().thenApply(loss -> loss.map(Enum::name).orElse("released"));
  }

  void runTransaction(boolean isPlain) throws Exception {
    TransactionCallback<String> springBody =
        status -> {
          transaction = status;
          return body(DataSourceUtils.getConnection(pool));
        };

    if (isPlain) {
      plain.execute(springBody);
    } else if (spring) {
      new FencedTransactionTemplate(plain).execute(lock, springBody);
    } else {
      FencedTransaction.of(lock).execute(pool, this::body);
    }
  }

  /** Replaces the pool with one that has no autocommit, and has the property `NAME VALUE`. */
  void replacePool(String property) {
    String[] nameAndValue = property.split(" ", 2);
    var properties = new Properties();
    properties.setProperty("autoCommit", "false");
    properties.setProperty(nameAndValue[0], nameAndValue[1]);

    pool.close();
    connect(properties);
  }

  /** Answers `begin`, and then commands until one ends the transaction. */
  String body(Connection connection) {
    System.out.println("ok");
    while (true) {
      String line = input.nextLine();
      switch (line) {
        case "commit":
          return "";
        case "pause-before-commit":
          resumeBeforeCommit(connection);
          return "";
        case "rollback":
          throw new Rollback();
        case "cancel":
          releaseDuringCommit();
          return "";
        default:
          Command command = () -> line.startsWith("sql ") ? sql(connection, line) : run(line);
          System.out.println(reply(command));
      }
    }
  }

  /** Only for Spring: answers further commands after the body has ended, but before the commit. */
  void resumeBeforeCommit(Connection connection) {
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void beforeCommit(boolean readOnly) {
            body(connection);
          }
        });
  }

  /** Releases the lock from another thread. The commit that is about to start continues. */
  void releaseDuringCommit() {
    var later = CompletableFuture.delayedExecutor(CANCEL_DELAY_MS, TimeUnit.MILLISECONDS);
    Runnable release = () -> System.out.println(reply(() -> run("release")));
    cancellation = CompletableFuture.runAsync(release, later);
  }

  /** Returns the first column of the first row, or the empty string if there is none. */
  static String sql(Connection connection, String line) throws SQLException {
    try (var statement = connection.createStatement()) {
      if (!statement.execute(line.substring("sql ".length()))) {
        return "";
      }
      var rows = statement.getResultSet();
      return rows.next() ? rows.getString(1) : "";
    }
  }
}
