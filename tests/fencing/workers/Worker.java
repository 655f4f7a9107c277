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

    String scheme = url.getScheme().replace("mysql", "mariadb");
    pool.setJdbcUrl(
        scheme.equals("sqlite")
            ? "jdbc:sqlite:" + url.getPath() + "?busy_timeout=60000"
            : "jdbc:" + scheme + "://" + url.getHost() + ":" + url.getPort() + url.getPath());
    pool.setUsername(url.getUserInfo());
    pool.setMaximumPoolSize(1);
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
    String[] words = line.split(" ");
    switch (words[0]) {
      case "lock" -> {
        var options = LockOptions.defaults().lease(Duration.ofMillis(Long.parseLong(words[2])));
        options = words.length > 3 ? options.shared() : options;
        List<String> keys = List.of(words[1].split(","));
        lock = keys.size() > 1 ? client.lockAll(keys, options) : client.lock(words[1], options);
        lockEnd = lock.waitLostAsync().thenApply(loss -> loss.map(Enum::name).orElse("released"));
        return Long.toString(lock.token());
      }
      case "lost" -> {
        return lockEnd.get();
      }
      case "release" -> lock.release();
      case "begin" -> {
        TransactionCallback<String> body =
            status -> {
              transaction = status;
              return body(DataSourceUtils.getConnection(pool));
            };
        if (words.length > 1) {
          plain.execute(body);
        } else if (spring) {
          new FencedTransactionTemplate(plain).execute(lock, body);
        } else {
          FencedTransaction.of(lock).execute(pool, this::body);
        }
      }
      case "rollback-only" -> transaction.setRollbackOnly();
      case "pool" -> {
        // Replaces the pool with one that has no autocommit, and has the given property.
        var properties = new Properties();
        properties.setProperty("autoCommit", "false");
        properties.setProperty(words[1], line.split(" ", 3)[2]);
        pool.close();
        connect(properties);
      }
      case "sql" -> {
        try (Connection connection = pool.getConnection()) {
          return sql(connection, line);
        }
      }
      default -> throw new IllegalArgumentException(line);
    }
    return "";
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
          // Only for Spring: leaves the body, and answers further commands inside the commit.
          TransactionSynchronizationManager.registerSynchronization(
              new TransactionSynchronization() {
                @Override
                public void beforeCommit(boolean readOnly) {
                  body(connection);
                }
              });
          return "";
        case "rollback":
          throw new Rollback();
        case "cancel":
          var later = CompletableFuture.delayedExecutor(100, TimeUnit.MILLISECONDS);
          cancellation =
              CompletableFuture.runAsync(
                  () -> System.out.println(reply(() -> run("release"))), later);
          return "";
        default:
          System.out.println(
              reply(() -> line.startsWith("sql ") ? sql(connection, line) : run(line)));
      }
    }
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
