package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.spring.FencedTransactionTemplate;
import io.fairlock.spring.Locked;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Gives each test class a server, a JPA application and an SQLite database, which its tests share.
 * Each test starts with an empty fence table and one account, whose balance is zero.
 */
@Timeout(120)
abstract class ShopFixture {
  @TempDir static Path directory;
  static Server server;
  static ConfigurableApplicationContext context;

  final FairlockClient client = context.getBean(FairlockClient.class);
  final Orders orders = context.getBean(Orders.class);
  final TransactionTemplate unfenced = context.getBean(TransactionTemplate.class);
  final FencedTransactionTemplate fenced = context.getBean(FencedTransactionTemplate.class);
  final JdbcTemplate db = new JdbcTemplate(context.getBean(DataSource.class));
  final EntityManagerFactory factory = context.getBean(EntityManagerFactory.class);
  final EntityManager entities = SharedEntityManagerCreator.createSharedEntityManager(factory);

  @Entity(name = "Account")
  public static class Account {
    @Id long id;
    long balance;
  }

  /** Each method runs the body that a test passes under one combination of annotations. */
  static class Orders {
    /** The wait is short because one test lets it time out. */
    @Locked(key = "'order:' + #id", maxWait = "200ms")
    public void run(long id, Runnable body) {
      body.run();
    }

    /** Calls {@link #run} on itself, which bypasses the proxy and so does not lock the order. */
    @Locked(key = "'batch'")
    public void runInBatch(long id, Runnable body) {
      run(id, body);
    }

    @Locked(key = "'order:1'", throwOnLost = false)
    public void runIgnoringLoss(Runnable body) {
      body.run();
    }

    @Transactional
    @Locked(key = "'order:1'")
    public void runInTransaction(Runnable body) {
      body.run();
    }

    @Transactional
    @Locked(key = "'order:1'", throwOnLost = false)
    public void runInTransactionIgnoringLoss(Runnable body) {
      body.run();
    }

    @Transactional(propagation = Propagation.REQUIRES_NEW)
    @Locked(key = "'order:1'")
    public void runInNewTransaction(Runnable body) {
      body.run();
    }

    @Transactional(propagation = Propagation.SUPPORTS)
    public void supportTransaction(Runnable body) {
      body.run();
    }

    @Transactional(propagation = Propagation.NOT_SUPPORTED)
    public void suspendTransaction(Runnable body) {
      body.run();
    }

    @Async
    @Locked(key = "'order:1'")
    public void runLater(Runnable body) {
      body.run();
    }

    @Locked(key = "'order:' + #di")
    public void lockMisspelledVariable(long id) {}

    @Locked(key = "#ids")
    public void lockBareArgument(Object ids) {}

    @Locked(key = "'order:' + #ids")
    public void lockPrefixedArgument(Object ids) {}
  }

  @EnableAsync
  @EnableAutoConfiguration
  @Import(Orders.class)
  static class Application {
    @Bean
    DataSource dataSource(@Value("${url}") String url) {
      return new DriverManagerDataSource(url);
    }

    @Bean
    LocalContainerEntityManagerFactoryBean entityManagerFactory(DataSource dataSource) {
      var factory = new LocalContainerEntityManagerFactoryBean();
      factory.setDataSource(dataSource);
      factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      factory.setManagedTypes(PersistenceManagedTypes.of(Account.class.getName()));
      factory.setJpaPropertyMap(Map.of("hibernate.hbm2ddl.auto", "create"));
      return factory;
    }

    @Bean
    JpaTransactionManager transactionManager(EntityManagerFactory factory) {
      return new JpaTransactionManager(factory);
    }
  }

  /** Starts an application whose database is a file of the given name. */
  static ConfigurableApplicationContext startApplication(
      String database, Class<?>... configurations) {
    return new SpringApplicationBuilder(Application.class)
        .sources(configurations)
        .run(
            "--url=jdbc:sqlite:" + directory.resolve(database),
            "--fairlock.servers=" + server.address(),
            "--spring.main.banner-mode=off",
            "--logging.level.root=off",
            "--logging.level.io.fairlock=warn");
  }

  @BeforeAll
  static void start() {
    server = Server.builder().listen("127.0.0.1:0").start();
    context = startApplication("shop.db");

    // Create the fence table. Any lock provides the statement.
    var client = context.getBean(FairlockClient.class);
    var db = new JdbcTemplate(context.getBean(DataSource.class));
    try (var lock = client.tryLock("any").orElseThrow()) {
      db.execute(lock.fenceSql("sqlite").table());
    }
  }

  @AfterAll
  static void stop() {
    context.close();
    server.close();
  }

  @BeforeEach
  void reset() {
    db.update("DELETE FROM fairlock_fence");
    db.update("REPLACE INTO Account (id, balance) VALUES (1, 0)");
  }

  void runInTwoCallbacks(Runnable action) {
    runInTwoCallbacks(unfenced, action);
  }

  /**
   * Commits a transaction, and runs {@code action} in two of its after-completion callbacks.
   *
   * <p>Each callback ends with a transaction of its own, after which Spring no longer reports the
   * completed one as active. The starter must recognize the second callback nevertheless.
   */
  void runInTwoCallbacks(TransactionTemplate transactions, Runnable action) {
    var separate = new TransactionTemplate(transactions.getTransactionManager());
    separate.setPropagationBehavior(TransactionTemplate.PROPAGATION_REQUIRES_NEW);
    var completed = new AtomicInteger();
    Runnable callback =
        () -> {
          action.run();
          separate.executeWithoutResult(status -> completed.incrementAndGet());
        };

    transactions.executeWithoutResult(status -> {
      // With JPA, the callbacks find this entity still loaded.
      account();
      afterCompletion(callback);
      afterCompletion(callback);
    });

    // Spring only logs what a callback throws, including a failed assertion.
    assertEquals(2, completed.get(), "Spring caught an error in a callback");
  }

  /** Runs {@code action} when Spring would run a {@code @TransactionalEventListener}. */
  static void afterCompletion(Runnable action) {
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void afterCompletion(int status) {
            action.run();
          }
        });
  }

  static void assertRefusedForOpenInView(Executable call) {
    var error = assertThrows(IllegalStateException.class, call);
    assertTrue(error.getMessage().contains("spring.jpa.open-in-view=false"), error.getMessage());
  }

  static void assertRefusedInTransaction(Executable call) {
    String message = assertThrows(IllegalStateException.class, call).getMessage();
    assertTrue(message.contains("inside a transaction"), message);
  }

  /** Loads the account through JPA, which may return a cached entity. */
  Account account() {
    return entities.find(Account.class, 1L);
  }

  /** Reads the balance from the database, bypassing JPA. */
  long balance() {
    return db.queryForObject("SELECT balance FROM Account", Long.class);
  }

  void loseTheLock() {
    loseTheLock(client);
  }

  /** Force-releases "order:1", and waits until this thread's lock reports the loss. */
  static void loseTheLock(FairlockClient client) {
    assertTrue(client.forceRelease("order:1"));
    awaitLoss(client);
  }

  /** Waits until this thread's lock on "order:1" reports its loss. */
  static void awaitLoss(FairlockClient client) {
    while (client.reentrantLock("order:1").isHeldByCurrentThread()) {
      // The test's timeout interrupts this thread.
      assertFalse(Thread.currentThread().isInterrupted(), "timed out waiting for the loss");
      Thread.yield();
    }
  }

  /** Does what Spring's OpenEntityManagerInViewInterceptor does around a request. */
  static void openInView(EntityManagerFactory factory, Runnable request) {
    try (EntityManager entities = factory.createEntityManager()) {
      TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(entities));
      request.run();
    } finally {
      TransactionSynchronizationManager.unbindResource(factory);
    }
  }
}
