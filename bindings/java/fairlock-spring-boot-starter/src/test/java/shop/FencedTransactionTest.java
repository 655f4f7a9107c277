package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import io.fairlock.FencedTransaction;
import io.fairlock.StaleTokenException;
import io.fairlock.spring.CurrentLock;
import io.fairlock.spring.FencedTransactionTemplate;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Tests fenced transactions, with Spring and with plain JDBC. tests/fencing has the other hazards.
 *
 * <p>Each test starts with a balance of 0, so a balance of 0 shows that no write was committed.
 */
class FencedTransactionTest extends ShopFixture {
  /** Shows why {@link #fenceRefusesOpenInView} is needed: this write would escape the fence. */
  @Test
  void openInViewLetsAnUnrelatedTransactionFlushAChange() {
    try (var lock = client.tryLock("account:1").orElseThrow()) {
      changeAccountInView(() -> unfenced.execute(status -> account()));
    }
    assertEquals(1, balance());
  }

  @Test
  void fenceRefusesOpenInView() {
    try (var lock = client.tryLock("account:1").orElseThrow()) {
      assertRefusedForOpenInView(
          () -> changeAccountInView(() -> fenced.execute(lock, status -> account())));
    }
    assertEquals(0, balance());
  }

  /** Changes the loaded account outside any transaction, and then commits an empty one. */
  void changeAccountInView(Supplier<Account> load) {
    openInView(
        factory,
        () -> {
          Account account = load.get();
          account.balance++;
          unfenced.executeWithoutResult(status -> {});
        });
  }

  @Test
  void entityFromOneFencedTransactionIsSavedInAnother() {
    try (var lock = client.tryLock("account:1").orElseThrow()) {
      Account account = fenced.execute(lock, status -> account());
      account.balance++;
      fenced.execute(lock, status -> entities.merge(account));
    }
    assertEquals(1, balance());
  }

  /**
   * A grant claims a database by writing its token to the fence table. If it claimed only once for
   * the data source, the second database would reject its token.
   */
  @Test
  void grantClaimsEachDatabaseOfARoutingDataSource() throws Exception {
    var routing = new DelegatingDataSource();
    var template =
        new FencedTransactionTemplate(new TransactionTemplate(new JdbcTransactionManager(routing)));

    try (var lock = client.lock("order:1")) {
      for (String shard : List.of("first.db", "second.db")) {
        routing.setTargetDataSource(
            new DriverManagerDataSource("jdbc:sqlite:" + directory.resolve(shard)));
        new JdbcTemplate(routing).execute(lock.fenceSql("sqlite").table());

        assertEquals(shard, template.execute(lock, status -> shard));
      }
    }
  }

  /**
   * The data source returns the connection of Spring's open transaction. Turning autocommit on for
   * the claim would commit that transaction's update.
   */
  @Test
  void jdbcFenceDoesNotCommitATransactionThatTheDataSourceLendsOut() throws Exception {
    var lending = new TransactionAwareDataSourceProxy(db.getDataSource());

    try (var lock = client.lock("order:1")) {
      unfenced.executeWithoutResult(status -> {
        db.update("UPDATE Account SET balance = 1");
        assertRefusedForOpenTransaction(
            () -> FencedTransaction.of(lock).execute(lending, unused -> 1));
        status.setRollbackOnly();
      });
    }
    assertEquals(0, balance());
  }

  @ParameterizedTest
  @ValueSource(strings = {"commit", "rollback", "autocommit"})
  void jdbcBodyCannotEndTheTransaction(String call) throws Exception {
    FencedTransaction.Body<Integer> body =
        connection -> {
          // These two calls do not end the transaction, so they are allowed.
          connection.rollback(connection.setSavepoint());
          connection.setAutoCommit(false);

          // The body catches the error, and the transaction must fail nevertheless.
          try (var statement = connection.createStatement()) {
            statement.execute("UPDATE Account SET balance = 1");
            assertEndedEarly(() -> {
              switch (call) {
                case "commit" -> connection.commit();
                case "rollback" -> connection.rollback();
                case "autocommit" -> connection.setAutoCommit(true);
                default -> fail("unknown call " + call);
              }
            });
            return statement.executeUpdate("UPDATE Account SET balance = 2");
          }
        };

    try (var lock = client.lock("order:1")) {
      assertEndedEarly(() -> FencedTransaction.of(lock).execute(db.getDataSource(), body));
    }
    assertEquals(0, balance());
  }

  /** If the connection stayed open, its next user could commit the failed transaction. */
  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void failedRollbackClosesTheConnection(boolean withSpring) throws Exception {
    try (var lock = client.lock("order:1");
        var connection = db.getDataSource().getConnection()) {
      Connection failing = withFailingRollback(connection);
      var source = new SingleConnectionDataSource(failing, /* suppressClose= */ true);
      var template =
          new FencedTransactionTemplate(
              new TransactionTemplate(new JdbcTransactionManager(source)));

      var updatedRows = new AtomicInteger();
      Supplier<Object> updateAndThrow =
          () -> {
            int rows = new JdbcTemplate(source).update("UPDATE Account SET balance = 1");
            updatedRows.set(rows);
            throw new ArithmeticException();
          };

      // Spring throws the error of the rollback, and plain JDBC that of the body.
      Executable transaction =
          withSpring
              ? () -> template.execute(lock, status -> updateAndThrow.get())
              : () -> FencedTransaction.of(lock).execute(failing, unused -> updateAndThrow.get());
      assertThrows(RuntimeException.class, transaction);

      // The update has run, and closing the connection has discarded it.
      assertEquals(1, updatedRows.get());
      assertEquals(0, balance());
      assertTrue(connection.isClosed());
    }
  }

  static Connection withFailingRollback(Connection connection) {
    MethodInterceptor interceptor =
        call -> {
          if (call.getMethod().getName().equals("rollback")) {
            throw new SQLException("timed out");
          }
          return call.proceed();
        };
    var proxies = new ProxyFactory(Connection.class, interceptor);
    proxies.setTarget(connection);
    return (Connection) proxies.getProxy();
  }

  @Test
  void jdbcFenceNestsOnlyForAnotherDatabase() throws Exception {
    var other = new DriverManagerDataSource("jdbc:sqlite:" + directory.resolve("other.db"));

    try (var lock = client.lock("order:1");
        var second = db.getDataSource().getConnection()) {
      new JdbcTemplate(other).execute(lock.fenceSql("sqlite").table());
      var jdbc = FencedTransaction.of(lock);

      // The outer and the innermost transaction use one database, and the middle one another.
      Executable innermost = () -> jdbc.execute(second, unused -> 1);
      FencedTransaction.Body<Exception> middle =
          unused -> assertThrows(IllegalArgumentException.class, innermost);
      FencedTransaction.Body<Exception> outer = unused -> jdbc.execute(other, middle);

      Exception error = jdbc.execute(db.getDataSource(), outer);
      assertTrue(error.getMessage().contains("nested"), error.getMessage());
    }
  }

  @Test
  void fenceIsRefusedInEveryCallbackOfACompletedTransaction() throws Exception {
    try (var lock = client.lock("order:1")) {
      Executable fence = () -> fenced.execute(lock, status -> 1);
      runInTwoCallbacks(() -> assertRefusedForOpenTransaction(fence));
    }
  }

  /** The holder is unaware of a successor, so only the fence can reject its write. */
  @Test
  void staleHolderFlushesNothing() {
    Runnable body =
        () -> {
          Account account = fenced.execute(CurrentLock.get("order:1"), status -> account());

          // Imitate a later holder, which writes its higher token to the fence table.
          db.update("UPDATE fairlock_fence SET token = token + 1");

          account.balance++;
          fenced.execute(CurrentLock.get("order:1"), status -> entities.merge(account));
        };

    // Orders.run holds "order:1" while it runs the body.
    var error = assertThrows(StaleTokenException.class, () -> orders.run(1, body));
    assertEquals("order:1", error.key().orElseThrow());
    assertEquals(0, balance());
  }

  @Test
  void fenceRefusesAnOpenTransactionAndAReleasedLock() throws Exception {
    var lock = client.lock("order:1");
    var jdbc = FencedTransaction.of(lock);

    try (lock;
        var connection = db.getDataSource().getConnection()) {
      // A transaction of Spring is open.
      assertRefusedForOpenTransaction(
          () -> unfenced.execute(outer -> fenced.execute(lock, status -> 1)));

      // A connection is accepted only in autocommit mode, which is restored afterwards.
      assertEquals(1, jdbc.<Integer>execute(connection, unused -> 1));
      assertTrue(connection.getAutoCommit());
      connection.setAutoCommit(false);
      assertRefusedForOpenTransaction(() -> jdbc.execute(connection, unused -> 1));
    }

    // The lock has been released.
    assertThrows(
        IllegalArgumentException.class, () -> jdbc.execute(db.getDataSource(), unused -> 1));
  }

  static void assertRefusedForOpenTransaction(Executable call) {
    var error = assertThrows(IllegalArgumentException.class, call);
    assertTrue(error.getMessage().contains("inside an open transaction"), error.getMessage());
  }

  static void assertEndedEarly(Executable call) {
    var error = assertThrows(IllegalStateException.class, call);
    assertTrue(error.getMessage().contains("ended early"), error.getMessage());
  }
}
